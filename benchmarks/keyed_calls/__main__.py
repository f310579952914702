"""The cost of a call to a key with state, beside redis-py, psycopg and casty.

A row is named by its system, its action and its keys:

    memory, replicated, durable   swimring with no replica, with one, or with PostgreSQL
    read, show                    return one field of the state, or all of it
    write, pure                   add 1 to that field with once=True, or also with pure=True
    checkpoint, delete            do that without once=True and await a checkpoint, or then also delete the key
    closed, new, hot              each key has to be loaded, or has no state yet; or all tasks call one key

A state is an int, or a cart of 1 kB or 30 kB: `data` has dataclasses, `model` pydantic models, `checked` a bound in
each line, and `valid` a validator in each line.

A figure is the processor time of the caller, the nodes and the database server together, as the median of the rounds.
A virtual machine can run at half its speed for a whole row. With --passes the rows take turns, and the least counts.
swimring has TLS and metrics, and each call a time limit. The peers have only the time limit, and a write that they
repeat counts twice. The rates at the end are by the wall clock.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import gc
import json
import logging
import shutil
import statistics
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.rpc.installation import install_casty, last_release_in, pip_install, versions
from tests.support.databases.postgres_server import NO_SERVER, find_programs, run_postgres

from . import with_peers, with_swimring
from .rounds import Plan, Row, bytecodes, processor_time, wall_time
from .states import STATES

TABLE = [
    *("durable-write", "psycopg-write", "durable-write-closed", "durable-write-hot", "durable-pure-hot"),
    *("durable-read", "psycopg-read", "replicated-write", "redis-write", "replicated-read", "redis-read"),
]
FURTHER_ROWS = [
    *("durable-write-new", "psycopg-write-new", "casty-write", "casty-read"),
    *("durable-show", "durable-read-closed", "durable-checkpoint"),
    *("replicated-write-closed", "replicated-write-new", "redis-write-new", "casty-write-new"),
    *("replicated-checkpoint", "memory-write", "memory-checkpoint", "memory-delete"),
]
METERS = {"time": processor_time, "bytecodes": bytecodes, "profile": partial(bytecodes, shown=12)}


def why_missing(system):
    """Install what a system needs; return why that has failed."""
    if system == "redis":
        return pip_install(redis="redis[hiredis]") if shutil.which("redis-server") else "there is no redis-server"
    return install_casty() if system == "casty" else None


def measure(row, plan, postgres):
    side = with_swimring if row.system in with_swimring.SYSTEMS else with_peers
    if row.system not in ("durable", "psycopg"):
        return side.measure(row, plan)
    server = (postgres.folder / "data/postmaster.pid").read_text().split()[0]
    return side.measure(row, plan, postgres.url(postgres.new_database()), server)


def measure_release(release):
    """Return the figures of the same command with the source of another commit."""
    with tempfile.TemporaryDirectory() as folder:
        source = release if Path(release).is_dir() else last_release_in(folder, release)
        result = Path(folder, "figures.json")
        command = [sys.executable, "-m", __package__, *sys.argv[1:], "--beside=", f"--json={result}"]
        subprocess.run(command, cwd=source, check=True, stdout=subprocess.DEVNULL)
        return json.loads(result.read_text())


def print_table(rows, plan, postgres, released, passes):
    """Print each row when its last pass is measured, and return the figures of all."""
    is_time = plan.meter is processor_time
    unit = f"{'ms' if is_time else 'bytecodes'} with {' / '.join(map(str, plan.at_once))} at once"
    print(f"| {unit} | {' | '.join(plan.states)} |\n|---|{'---:|' * len(plan.states)}")
    found = {row: [] for row in rows}
    for row in rows * (passes - 1):
        found[row].append(measure(row, plan, postgres))
    figures = {}
    for row in rows:
        found[row].append(measure(row, plan, postgres))
        figures[str(row)] = costs = [min(cell) for cell in zip(*found[row], strict=True)]
        texts = [f"{cost * 1000:.{1 if cost >= 0.001 else 2}f}" if is_time else f"{cost:,.0f}" for cost in costs]
        for index, before in enumerate(released.get(str(row), ())):
            texts[index] += f" ({costs[index] / before:.3f})"
        width = len(plan.at_once)
        cells = [" / ".join(texts[start : start + width]) for start in range(0, len(texts), width)]
        name = f"**{row}**" if row.system in with_swimring.SYSTEMS else row
        print(f"| {name} | {' | '.join(cells)} |", flush=True)
    return figures


def print_rates(postgres):
    """Print the median rate of three long runs, with the processor time of that same run."""

    def measure_run(system):
        costs = []

        @contextmanager
        def both_times(report, server):
            with processor_time(costs.append, server), wall_time(report, server):
                yield

        plan = Plan(states=["valid1k"], at_once=[64], meter=both_times, rounds=1, calls=1920, has_timers=True)
        [seconds] = measure(Row(system, "write"), plan, postgres)
        return 1 / seconds, costs[0] / plan.calls

    runs = {"durable": [], "psycopg": []}
    for system in [*runs] * 3:
        runs[system].append(measure_run(system))
    print("\n| writes of valid1k, 64 at once | a second | ms each | busy cores |\n|---|---:|---:|---:|")
    for system, found in runs.items():
        rate, cost = statistics.median_low(found)
        print(f"| {system} | {rate:,.0f} | {cost * 1000:.2f} | {rate * cost:.1f} |")


def main():
    parser = argparse.ArgumentParser(
        prog="nox -s bench -- keyed_calls", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", nargs="+", choices=TABLE + FURTHER_ROWS, metavar="ROW", help="of %(choices)s")
    parser.add_argument("--states", nargs="+", choices=STATES, default=["valid1k", "data30k"])
    parser.add_argument("--at-once", nargs="+", type=int, default=[1, 64])
    parser.add_argument("--meter", choices=METERS, default="time")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--passes", type=int, default=1, help="how often the whole table is measured")
    parser.add_argument("--calls", type=int, default=16, help="of one round; each task makes at least one")
    parser.add_argument("--beside", metavar="COMMIT", help="add the ratios to this commit, or to another checkout")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures there")
    given = parser.parse_args()
    if find_programs() is None:
        sys.exit(NO_SERVER)
    rows = []
    for name in given.rows or TABLE:
        row = Row(*name.split("-"))
        if reason := why_missing(row.system):
            print(f"without {row}: {reason}")
        else:
            rows.append(row)
    meter = METERS[given.meter]
    plan = Plan(states=given.states, at_once=given.at_once, meter=meter, rounds=given.rounds, calls=given.calls)
    released = measure_release(given.beside) if given.beside else {}
    logging.disable(logging.WARNING)
    gc.set_threshold(50_000)  # as `swimring run` does
    print(versions("pydantic", "psycopg", "redis", "casty"), end="\n\n")
    with run_postgres() as postgres:
        postgres.configure("autovacuum", "off")  # it would add the work for one row to another
        figures = print_table(rows, plan, postgres, released, given.passes)
        if given.rows is None:
            print_rates(postgres)
    if given.json:
        given.json.write_text(json.dumps(figures))


if __name__ == "__main__":
    main()
