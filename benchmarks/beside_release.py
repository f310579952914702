"""What everyday things cost beside commit 760f94a, the oldest release that is supported.

``nox -s bench -- beside_release`` takes five minutes; ``--members 1000`` simulates a day of that many, which takes half
an hour. Today's code and that of the release take turns, with the same interpreter and packages. Processor time and
memory are measured, because other work on the machine hardly changes them.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.rpc.installation import RELEASE, ROOT, extract_release

COMMAND = "import runpy; runpy.run_module('swimring', run_name='__main__')"
CONNECTIONS = 150
IDLE = f"""
import gc, subprocess, sys
import trio
from swimring import Service, open_node

CLIENTS = '''
import sys
from contextlib import AsyncExitStack
import trio
from swimring.client import connect

async def main():
    async with AsyncExitStack() as stack:
        for _ in range(int(sys.argv[2])):
            await stack.enter_async_context(connect(sys.argv[1]))
        print(flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main)
'''

async def memory(address, count):
    command = [sys.executable, '-c', CLIENTS, address, str(count)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as clients:
        await trio.to_thread.run_sync(clients.stdout.readline)
        gc.collect()
        with open('/proc/self/statm') as file:
            resident = int(file.read().split()[1]) * 4
        clients.stdin.close()
        return resident

async def main():
    async with open_node(Service('s'), name='a', listen='127.0.0.1:0', join=['127.0.0.1:1']) as node:
        few = await memory(str(node.me.address), 50)
        many = await memory(str(node.me.address), {CONNECTIONS} + 50)
        print('  an idle connection of a node  ', (many - few) / {CONNECTIONS}, 'KiB')

trio.run(main)
"""
FIGURE = re.compile(r"^  (\S.*?) {2,}([\d.]+) (us|KiB)", re.MULTILINE)
"""A line that a measured program prints."""


def environment(folder: Path) -> dict[str, str]:
    """Return variables with which a program and its children import the modules of ``folder``."""
    # Container images often set the other one, and each process would compile all modules.
    kept = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    return {**kept, "PYTHONPATH": str(folder)}


def processor_time(command: list[str], folder: Path) -> float:
    """Return the milliseconds of processor time of a program and its processes."""
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            [sys.executable, *command],
            cwd=folder,
            env=environment(folder),
            stdout=output,
            stderr=output,
            stdin=subprocess.DEVNULL,
        )
        _, status, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        output.seek(0)
        assert process.returncode == 0, output.read().decode()
    return (used.ru_utime + used.ru_stime) * 1e3


def figures(command: list[str], folder: Path) -> dict[str, float]:
    """Return the figures that a program prints, by their names with the unit."""
    command = [sys.executable, *command]
    done = subprocess.run(command, cwd=folder, env=environment(folder), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return {
        f"{name}, {'µs' if unit == 'us' else unit}": float(value) for name, value, unit in FIGURE.findall(done.stdout)
    }


class Comparison:
    """What was found with the release, and today, by the names of the rows."""

    def __init__(self, released: Path) -> None:
        self._places = (released, ROOT)
        self._found: dict[str, tuple[list[float], list[float]]] = {}

    def measure_round(self) -> None:
        """Measure everything but the simulation, with both in turns."""
        for side, place in enumerate(self._places):
            for _ in range(3):
                self._note(side, "`import swimring`, ms", processor_time(["-c", "import swimring"], place))
                self._note(side, "`swimring --help`, ms", processor_time(["-c", COMMAND, "--help"], place))
            demo = ["-c", COMMAND, "demo", "--files", "1"]
            self._note(side, "`swimring demo --files 1`, ms", processor_time(demo, place))
            observers = ("tests.benchmarks.observers", "benchmarks.observers")[side]
            for command in (["-c", IDLE], ["-m", observers, "--rounds", "3", "--calls", "1000"]):
                for name, value in figures(command, place).items():
                    self._note(side, name, value)

    def measure_day(self, members: int) -> None:
        """Simulate a bad day of so many members with both."""
        for side, module in enumerate(("tests.simulation.bad_day", "benchmarks.bad_day")):
            day = processor_time(["-m", module, "--nodes", str(members)], self._places[side])
            self._note(side, f"a simulated day of {members:,} members, ms", day)

    def print_table(self) -> None:
        """Print the medians and their ratios."""
        print(f"| median | {RELEASE} | today | ratio |\n|---|---:|---:|---:|")
        for name, (before, now) in self._found.items():
            print(f"| {name} | {median(before):,.0f} | {median(now):,.0f} | {median(now) / median(before):.2f} |")

    def _note(self, side: int, name: str, value: float) -> None:
        self._found.setdefault(name, ([], []))[side].append(value)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.beside_release", description=__doc__)
    parser.add_argument("--members", type=int, default=100, help="members of the simulated day (%(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="how many (%(default)s); the simulation runs once")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        released = Path(folder) / RELEASE
        if (reason := extract_release(released)) is not None:
            sys.exit(f"the history of this checkout does not reach {RELEASE}: {reason}")
        comparison = Comparison(released)
        for _ in range(asked.rounds):
            comparison.measure_round()
        comparison.measure_day(asked.members)
    comparison.print_table()


if __name__ == "__main__":
    main()
