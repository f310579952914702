"""Start the bank and three nodes, and put a concert on sale. Ctrl-C ends them; the shop's state stays in .swimring/."""

import argparse
import os
import signal
import sys
from contextlib import suppress
from functools import partial
from typing import Any

import hypercorn.trio
import trio

from swimring import CallError, ConfigError, NotJoined
from swimring.client import connect

from .bank import Bank
from .services import create


async def put_on_sale() -> None:
    while True:
        # The nodes are still starting. Until then only those of another cluster may answer, which is a ConfigError.
        with suppress(CallError, ConfigError, NotJoined):
            async with connect(cluster="shop") as mesh:
                return await mesh.call(create, "concert", cents=2_000, rows=6, columns=10)
        await trio.sleep(0.5)


async def stop_nodes(nodes: trio.Process) -> None:
    nodes.send_signal(signal.SIGTERM)


async def main(port: int, options: list[str]) -> None:
    config = hypercorn.Config()
    config.bind, config.errorlog = [f"127.0.0.1:{port + 1}"], None
    command = [sys.executable, "-m", "swimring", "run", f"{__package__}.services:services", "--cluster", "shop"]
    command += ["--workers", "3", "--http", str(port), "--web", f"{__package__}.web:web", *options]
    variables = {**os.environ, "BANK": f"http://{config.bind[0]}"}
    bank: Any = Bank().program()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_at_signal() -> None:
                await anext(signals)
                nursery.cancel_scope.cancel()

            async def announce() -> None:
                await put_on_sale()
                print(f"The shop is open at http://localhost:{port}", flush=True)
                print(f"To take the bank down: curl -X POST '{config.bind[0]}/outage?down=true'", flush=True)

            await nursery.start(hypercorn.trio.serve, bank, config)
            nursery.start_soon(stop_at_signal)
            nursery.start_soon(announce)
            run = partial(trio.run_process, env=variables, start_new_session=True, check=False)
            await run(command, deliver_cancel=stop_nodes)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, epilog="Further options go to `swimring run`.")
    parser.add_argument("--port", type=int, default=8000, help="the port of the shop; the bank has the next one")
    known, further = parser.parse_known_args()
    trio.run(main, known.port, further)
