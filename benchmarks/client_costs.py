"""Measure what calls and uploads cost the process of a client: ``python benchmarks/client_costs.py``.

The node is another process. To compare with another release, run this file with the Python of that one.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import asyncio
import subprocess
import sys
import time

from swimring import Objects, Request, Service
from swimring.client import Mesh, connect, connect_blocking

app = Service("costs")


@app.on("echo")
async def echo(request: Request, text: str) -> str:
    return text


@app.on("size")
async def size(request: Request) -> int:
    return sum([len(chunk) async for chunk in request.streams["rows"]])


async def fewest_bytecodes(mesh: Mesh) -> int:
    """Return the count of the cheapest call, with the work of the event loop."""
    counts = []

    def count(frame, event, _argument):
        frame.f_trace_opcodes = True
        counts[-1] += event == "opcode"
        return count

    for _ in range(50):
        counts.append(0)
        sys.settrace(count)
        await mesh.call(echo, "k", "text")
        sys.settrace(None)
    return min(counts)


async def count_bytecodes(address: str) -> None:
    async with connect(address) as mesh:
        print("bytecodes of a call in a block:", await fewest_bytecodes(mesh))
    if isinstance(shared := connect(address), Mesh):
        print("bytecodes of a call through a global:", await fewest_bytecodes(shared))


def report(what: str, function, times: int) -> None:
    rounds = []
    for _ in range(5):
        began = time.process_time()
        function(times)
        rounds.append((time.process_time() - began) / times)
    print(f"processor time of {what}: {min(rounds) * 1e6:.1f} us")


def measure_blocking(address: str) -> None:
    def upload(times: int, text: str) -> None:
        mesh.call(size.with_streams(rows=Objects({"n": n, "text": text} for n in range(times))), "k")

    with connect_blocking(address) as mesh:
        report("a blocking call", lambda times: [mesh.call(echo, "k", "text") for _ in range(times)], 1000)
        report("a small item from a generator", lambda times: upload(times, "x"), 30_000)
        report("an item of 50 kB from a generator", lambda times: upload(times, "x" * 50_000), 1000)


def main() -> None:
    command = [sys.executable, "-m", "swimring", "run", f"{__file__}:app", "--listen", "127.0.0.1:0"]
    with subprocess.Popen([*command, "--join", "127.0.0.1:1"], stderr=subprocess.PIPE, text=True) as node:
        try:
            line = next(line for line in node.stderr if " in cluster " in line)
            address = line.partition(" at ")[2].partition(",")[0]
            asyncio.run(count_bytecodes(address))
            measure_blocking(address)
        finally:
            node.kill()


if __name__ == "__main__":
    main()
