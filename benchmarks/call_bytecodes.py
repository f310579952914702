"""Count the bytecodes of a plain call, on both sides, beside release 0.5: ``python -m benchmarks.call_bytecodes``.

All nodes run in one process, and one calls the others over loopback. Unlike a time, the count is the same on a busy
machine. Both versions use the codec in Python, or the one in C would hide a part of the work.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import trio

from swimring import Request, Service, open_node

RELEASE = "8dc49e9e"
CALLS = 30

app = Service("echo")


@app.on("echo", idempotent=True)
async def echo(request: Request, text: str) -> str:
    return text


async def fewest_bytecodes(call) -> int:
    """Return the count of the cheapest call. Timers and the order of the tasks add to the others."""
    counts = [0]

    def trace(frame, event, _argument):
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        counts[-1] += event == "opcode"
        return trace

    for _ in range(CALLS):
        await call()
    sys.settrace(trace)
    try:
        for _ in range(CALLS):
            await call()
            counts.append(0)
    finally:
        sys.settrace(None)
    return min(counts[1:-1])


async def count() -> dict[str, int]:
    settings = {"listen": "127.0.0.1:0", "profile": "wan", "gradual": False}
    async with (
        open_node(app, name="a", join=["127.0.0.1:1"], **settings) as first,
        open_node(app, name="b", join=[first.me.address], **settings),
        open_node(name="c", cluster="echo", join=[first.me.address], **settings) as node,
        AsyncExitStack() as further,
    ):
        await node.wait_ring("echo", nodes=2)
        message = {"ns": "echo", "cmd": "echo", "key": "k", "text": "hello"}
        counts = {
            "typed call": await fewest_bytecodes(lambda: node.call(echo, "k", "hello")),
            "request": await fewest_bytecodes(lambda: node.request(message)),
        }
        for size in range(3, 31):
            await further.enter_async_context(open_node(app, name=f"n{size}", join=[first.me.address], **settings))
            if size in {3, 30}:
                await node.wait_ring("echo", nodes=size)
                counts[f"without a key, {size} nodes"] = await fewest_bytecodes(lambda: node.call(echo, None, "hello"))
        return counts


def counts_of(source: Path) -> dict[str, int]:
    """Return the counts with the package ``swimring`` that is in the folder ``source``."""
    environment = {**os.environ, "PYTHONPATH": str(source), "SWIMRING_NATIVE": "0"}
    done = subprocess.run([sys.executable, "-P", __file__, "--count"], env=environment, capture_output=True, check=True)
    return json.loads(done.stdout)


def main() -> None:
    from benchmarks.rpc.installation import ROOT, extract_release

    with tempfile.TemporaryDirectory() as folder:
        if problem := extract_release(release := Path(folder, "release"), RELEASE):
            sys.exit(problem)
        before, today = counts_of(release), counts_of(ROOT)
    for name, found in today.items():
        print(f"{name}: {before[name]} with 0.5, {found} today, {found / before[name] - 1:+.1%}")


if __name__ == "__main__":
    print(json.dumps(trio.run(count))) if "--count" in sys.argv else main()
