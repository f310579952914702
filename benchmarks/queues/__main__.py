"""The cost of a queued job beside the last release and pgqueuer: ``nox -s bench -- queues``, five minutes.

Each side is one process that appends and consumes, and has its own database of the same PostgreSQL. The sides take
turns, and a figure is the median of the rounds. A round ends when all jobs have arrived, and the side has had a moment
to clean up. The latency counts from before the append until the consumer begins. The loads are:

    write     a durable write without a queue, which is the floor of all others
    busy      jobs of 100 bytes for 100 keys, from 32 producers that wait only for their answers
    alone     the same for 600 keys, so that each job is alone in its key
    finish    as ``busy``, and the consumer changes the state in ``finish()``
    batch     1,000 jobs in a commit, consumed in batches of 100
    light     ten jobs a second
    large     as ``busy``, with jobs of 100 kB
    models    as ``busy``, with a pydantic model that has five others in it
    quiet     one job for each of 10,000 keys, which the first round creates

Times are taken with the real clocks. Only ``--count`` and ``--profile`` pace the clocks: see `rounds.pace_clocks`.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from statistics import median

from benchmarks.keyed_calls.rounds import processor_seconds
from benchmarks.rpc.installation import ROOT, last_release_in, pip_install, versions
from tests.support.databases.postgres_server import run_postgres

from .node import REMOVED_WITHIN
from .rounds import Load

LOADS = {
    "write": Load("write", 1_000, keys=10),
    "busy": Load("job", 2_000, keys=100),
    "alone": Load("job", 1_200, keys=600),
    "finish": Load("finish", 2_000, keys=100),
    "batch": Load("batch", 10, keys=10, producers=1),
    "light": Load("job", 30, keys=100, producers=1, pause=0.1),
    "large": Load("job", 500, keys=100, size=100_000),
    "models": Load("model", 2_000, keys=100),
    "quiet": Load("job", 10_000, keys=10_000),
}
SIDES = "today", "release", "pgqueuer"
COLUMNS = {"ms": "ms", "database": "ms of PostgreSQL", "sum": "both", "latency": "latency in ms"}


class Side:
    """One process, and its database."""

    def __init__(self, name, postgres, stack, options):
        self.name, self._postgres, self._database = name, postgres, postgres.new_database()
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        storage = f"{folder}/queues.sqlite" if options.sqlite else postgres.url(self._database)
        flags = [f"--{flag}" for flag in ("count", "profile", "removal") if getattr(options, flag)]
        command = [sys.executable, "-m", f"benchmarks.queues.{'peer' if name == 'pgqueuer' else 'node'}", storage]
        root, pipe = last_release_in(folder) if name == "release" else ROOT, subprocess.PIPE
        process = subprocess.Popen([*command, *flags], cwd=root, stdin=pipe, stdout=pipe, text=True)
        self._process = stack.enter_context(process)
        stack.callback(process.kill)
        self.shapes = json.loads(process.stdout.readline())

    def _server_seconds(self):
        return {process: processor_seconds(process) for process in self._postgres.processes_of(self._database)}

    def run(self, load):
        before = self._server_seconds()
        print(json.dumps(load), file=self._process.stdin, flush=True)
        figures = json.loads(self._process.stdout.readline())
        seconds = sum(spent - before.get(process, 0) for process, spent in self._server_seconds().items())
        database = seconds * 1000 / load.jobs
        return figures | {"database": database, "sum": figures["ms"] + database}


def measure(name, sides, columns, options):
    load = LOADS[name]
    load = load._replace(calls=max(1, int(load.calls * options.scale)))
    if options.removal:
        load = load._replace(settles_for=REMOVED_WITHIN)
    rounds = {side: [] for side in sides if load.shape in side.shapes}
    for side in rounds:  # this opens the busy keys, and lets the database make its plans
        side.run(load._replace(calls=min(load.keys, load.calls, 600), producers=32, pause=0))
    for _ in range(options.rounds):
        for side, results in rounds.items():
            results.append(side.run(load))
    for side, results in rounds.items():
        figures = [median(result[column] for result in results) for column in columns]
        cells = [f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}" for figure in figures]
        print(f"| {name} | {side.name} |", " | ".join(cells), "|", flush=True)
        for function, count in results[-1]["profile"].items():
            if count >= 10:
                print(f"{count:8,.0f} {function}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=[*LOADS])
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the jobs of a round")
    parser.add_argument("--count", action="store_true", help="count bytecodes, in place of times")
    parser.add_argument("--profile", action="store_true", help="count them for each function")
    parser.add_argument("--removal", action="store_true", help="let each round remove its finished records too")
    parser.add_argument("--sqlite", action="store_true", help="store in SQLite")
    options = parser.parse_args()
    is_counted = options.count or options.profile
    names = [name for name in options.sides if name != "pgqueuer" or not (is_counted or options.sqlite)]
    if "pgqueuer" in names and (reason := pip_install(pgqueuer="pgqueuer>=2.5")):
        sys.exit(f"pgqueuer cannot be installed: {reason}")
    columns = {"bytecodes": "bytecodes"} if is_counted else COLUMNS
    print(versions("pgqueuer"))
    with run_postgres() as postgres, ExitStack() as stack:
        sides = [Side(name, postgres, stack, options) for name in names]
        print("| for one job | side |", " | ".join(columns.values()), "|\n|---|---|" + "---:|" * len(columns))
        for name in options.loads:
            measure(name, sides, columns, options)


if __name__ == "__main__":
    main()
