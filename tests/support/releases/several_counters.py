"""Five nodes of `memory_counter` in one process, which any release from 0.6 on can run: NAME SEED.

It prints the address of the first node, and `round` when a node has led one. The end of its input drains all nodes.
"""

import sys

import trio
from memory_counter import app

from swimring import open_node
from swimring.instrument import Instrument


class Rounds(Instrument):
    def handler_finished(self, _ns, cmd, *_rest):
        if cmd == "all_settled":
            print("round", flush=True)  # noqa: T201


async def main(name, seed):
    async def serve(number, seeds, task_status):
        settings = {"name": f"{name}{number}", "listen": "127.0.0.1:0", "join": seeds, "instruments": [Rounds()]}
        async with open_node(app, cluster="rolled", gradual=False, **settings) as node:
            task_status.started(str(node.me.address))
            await ended.wait()

    ended = trio.Event()
    async with trio.open_nursery() as nursery:
        first = await nursery.start(serve, 0, [seed] if seed else [])
        for number in range(1, 5):
            await nursery.start(serve, number, [first])
        print(first, flush=True)  # noqa: T201
        await trio.to_thread.run_sync(sys.stdin.read)
        ended.set()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
