"""Count the machine instructions of a lone call, beside 0.8 and 0.9: ``python -m benchmarks.call_instructions``.

Caller and handler share one process, and talk over loopback. The count includes libraries in C, which bytecodes miss,
and leaves out the kernel. It needs Valgrind with its headers, and a C compiler.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import ctypes
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import trio
import trio.testing

RELEASES = {"0.8": "3b4de153", "0.9": "0297ecff"}
CALLS = 300
SWITCH = """
#include <valgrind/callgrind.h>
void begin(void) { CALLGRIND_START_INSTRUMENTATION; CALLGRIND_ZERO_STATS; }
void end(const char *name) { CALLGRIND_DUMP_STATS_AT(name); }
void stop(void) { CALLGRIND_STOP_INSTRUMENTATION; }
"""


async def make_calls(switch: ctypes.CDLL, clock: trio.testing.MockClock) -> None:
    from swimring import Service, open_node
    from swimring.client import connect

    app = Service("echo")

    @app.on("echo")
    async def echo(request, text: str) -> str:
        return text

    async def with_deadline() -> None:
        with trio.fail_after(10):
            await node.call(echo, "k", "hello")

    settings = {"listen": "127.0.0.1:0", "profile": "wan", "cluster": "echo"}
    async with (
        open_node(app, name="a", **settings) as server,
        open_node(name="b", join=[server.me.address], **settings) as node,
        connect(str(server.me.address)) as mesh,
    ):
        await node.wait_ring("echo", nodes=1)
        calls = {
            "typed": lambda: node.call(echo, "k", "hello"),
            "with a deadline": with_deadline,
            "request": lambda: node.request({"ns": "echo", "cmd": "echo", "key": "k", "text": "hello"}),
            "from a client": lambda: mesh.call(echo, "k", "hello"),
        }
        clock.rate = 0.001  # or the nodes would take the slowness of Valgrind for overload
        for name, call in calls.items():
            for _ in range(100):
                await call()
            switch.begin()
            for _ in range(CALLS):
                await call()
            switch.end(name.encode())
        switch.stop()
        clock.rate = 1


def counts_of(source: Path, trio_version: str = trio.__version__, *, program: str = __file__) -> dict[str, int]:
    """Return the instructions of each kind of call, with the package ``swimring`` that is in the folder ``source``."""
    with tempfile.TemporaryDirectory() as folder:
        switch = f"{folder}/switch.so"
        compiler = ["cc", "-shared", "-fPIC", "-xc", "-o", switch, "-"]
        subprocess.run(compiler, input=SWITCH, text=True, check=True)
        valgrind = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={folder}/dump"]
        environment = {**os.environ, "PYTHONPATH": str(source), "PYTHONHASHSEED": "0"}
        subprocess.run([*valgrind, sys.executable, "-P", program, switch, trio_version], env=environment, check=True)
        dumps = "".join(dump.read_text() for dump in sorted(Path(folder).glob("dump.*")))
    totals = re.findall(r"Client Request: ([^\n]+).*?\ntotals: (\d+)", dumps, re.DOTALL)
    return {name: int(total) // CALLS for name, total in totals}


def main() -> None:
    from benchmarks.rpc.installation import ROOT, last_release_in

    with tempfile.TemporaryDirectory() as folder:
        sources = {name: last_release_in(folder, commit) for name, commit in RELEASES.items()}
        for name, source in sources.items():
            print(name, counts_of(source))
    print("today", counts_of(ROOT))
    print("today, with Trio renumbered", counts_of(ROOT, "0.999.0"))


if __name__ == "__main__":
    if sys.argv[1:]:
        trio.__version__ = sys.argv[2]
        slowed = trio.testing.MockClock(rate=1)
        trio.run(make_calls, ctypes.CDLL(sys.argv[1]), slowed, clock=slowed)
    else:
        main()
