"""A web process: the client of swimring on asyncio, beside the node of `with_swimring` that it calls."""

from __future__ import annotations

import asyncio
import gc
import sys

from swimring.client import Mesh, connect

from .figures import FIELDS, PATIENCE, asked_on_asyncio, next_line, read_command, say
from .with_swimring import KEY


async def calls(mesh: Mesh, *, concurrency: int, seconds: float) -> dict[str, float]:
    message = {"ns": "bench", "cmd": "greet", "key": KEY, **FIELDS}
    return await asked_on_asyncio(
        lambda: mesh.request(message, within=PATIENCE), concurrency=concurrency, seconds=seconds
    )


async def measure(address: str) -> None:
    async with connect(address) as mesh:
        await mesh.request({"ns": "bench", "cmd": "greet", "key": KEY, **FIELDS})
        gc.freeze()
        say(can=["calls"])
        while line := await asyncio.to_thread(next_line):
            _, how = read_command(line)
            say(**await calls(mesh, **how))


if __name__ == "__main__":
    asyncio.run(measure(sys.argv[2]))
