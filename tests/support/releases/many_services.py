"""As many durable counters as the variable SERVICES says. Run as a script, it is a client that checks their answers.

The client calls as many of them as the file ``called`` says. A file ``NODE.sick`` fails a health check on that node.
"""

import itertools
import os
import sys
from collections import Counter

import trio

from swimring import NodeView, Request, Service
from swimring.client import connect

KEYS = "abcdef"


def make_counter(number):
    service = Service(f"kind_of_entity_{number:03}")
    counts = service.own_keys(int, durable=True)

    @service.on("add", once=True)
    async def add(request: Request) -> int:
        counts.of(request).state += 1
        return counts.of(request).state

    return service, add


services, handlers = map(list, zip(*map(make_counter, range(int(os.environ.get("SERVICES", "10")))), strict=True))


@services[0].health_check(every=1)
async def is_well(node: NodeView) -> bool:
    return not await trio.Path(f"{node.name}.sick").exists()


async def keep_calling(*seeds):
    expected = Counter()
    async with connect(*seeds) as mesh:
        for round_number, key in enumerate(itertools.cycle(KEYS)):
            called = int(await trio.Path("called").read_text())
            for number in 0, called - 1, round_number * 7 % called:
                expected[number, key] += 1
                assert await mesh.within(120).call(handlers[number], key) == expected[number, key]
            sys.stdout.write(f"{expected.total()} right answers\n")
            sys.stdout.flush()
            await trio.sleep(0.15)


if __name__ == "__main__":
    trio.run(keep_calling, *sys.argv[1:])
