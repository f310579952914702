"""Run one scenario: ``python -m benchmarks.chaos rolling``, or ``nox -s bench -- chaos rolling --quick``.

It prints the figures with their targets. Failed calls and lost data fail the run; missed targets do not.

Half of the calls read a counter, and half add. Each reply is checked when it comes, and each counter at the end.
Deleted counters must not come back, and a follower must never see a counter go back. In casty two copies confirm a
write, and the stall follows the timings of its failure detector.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import sys
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from . import durable, scenarios
from .casty_comparison import HOW, IN_SCENE, beside, find_casty
from .fleet import Broken, leaves
from .partition import partition
from .scale import scale
from .scenarios import Found, Plan

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

RUNS: dict[str, Callable[[Plan], Awaitable[Found]]] = {
    "rolling": scenarios.rolling,
    "kill": scenarios.kill,
    "freeze": scenarios.freeze,
    "zombie": scenarios.zombie,
    "partition": partition,
    "scale": scale,
    "power-cut": durable.power_cut,
    "database-crash": durable.database_crash,
    "durable-partition": durable.durable_partition,
    "many-keys": durable.many_keys,
}
QUICK = {
    "rolling": Plan(keys=60, rate=20, rounds=1, victims=2, quick=True),
    "kill": Plan(keys=60, rate=20, rounds=1, victims=1, quick=True),
    "freeze": Plan(keys=60, rate=20, rounds=1, quick=True),
    "zombie": Plan(keys=40, rate=30, rounds=1, quick=True),
    "partition": Plan(keys=60, rate=20, rounds=1, quick=True),
    "scale": Plan(keys=20_000, rate=20, quick=True),
    **dict.fromkeys(["power-cut", "database-crash", "durable-partition"], Plan(keys=20, rounds=1, quick=True)),
    "many-keys": Plan(keys=20_000, quick=True),
}
WHOLE = {
    "zombie": Plan(keys=40, rate=30),
    "partition": Plan(keys=500, rate=40, rounds=1),
    "scale": Plan(keys=1_000_000, rate=30),
    **dict.fromkeys(["power-cut", "database-crash", "durable-partition"], Plan(keys=100)),
    "many-keys": Plan(keys=1_000_000),
}


def read_arguments() -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="nox -s bench -- chaos", description=__doc__)
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--quick", action="store_true", help="fewer keys and calls, and one round")
    parser.add_argument("--json", action="store_true", help="one object instead of a table")
    parser.add_argument(
        "--careless", action="store_true", help="plant a bug: the table of the zombie scenario checks no fence"
    )
    parser.add_argument("--seed", type=int, help="the seed of victims, keys and times")
    parser.add_argument("--keys", type=int, help="the number of counters")
    parser.add_argument("--rate", type=float, help="calls a second")
    parser.add_argument("--rounds", type=int, help="the number of rounds")
    parser.add_argument("--victims", type=int, help="the number of nodes that are restarted or killed in a round")
    parser.add_argument("--storage", choices=["sqlite", "postgresql"], help="the database of durable keys")
    parser.add_argument("--hold", type=int, help="seconds for which the place of a node that comes back is kept")
    parser.add_argument("--bandwidth", type=float, help="scale: bytes a second that a node may send when keys move")
    parser.add_argument(
        "--restart-after",
        type=float,
        help="restart that many seconds after a kill, not when the others have noticed it",
    )
    told = " and ".join(f"{word}: {meaning}" for word, meaning in HOW.items())
    parser.add_argument(
        "--beside-casty", nargs="*", choices=HOW, help=f"{' and '.join(IN_SCENE)}: casty too, and after us; {told}"
    )
    given = vars(parser.parse_args())
    if given["beside_casty"] is not None and given["run"] not in IN_SCENE:
        parser.error(f"beside casty there are only {' and '.join(IN_SCENE)}")
    return given


def main() -> int:
    """Run the chosen scenario; return 1 if it found a violation."""
    given = read_arguments()
    name, quick, as_json = given.pop("run"), given.pop("quick"), given.pop("json")
    how = given.pop("beside_casty")
    run = RUNS[name] if how is None else partial(beside, RUNS[name], find_casty(how))
    plan = QUICK[name] if quick else WHOLE.get(name, Plan())
    plan = Plan(**{**asdict(plan), **{key: value for key, value in given.items() if value is not None}})
    try:
        found = trio.run(_run, run, plan)
    except* Broken as group:
        found = Found(name=name, figures={}, broken=[str(error) for error in leaves(group)])
    machine: Mapping[str, object] = {
        "python": platform.python_version(),
        "cores": os.cpu_count(),
        "load": os.getloadavg()[0],
    }
    if as_json:
        print(json.dumps({**asdict(found), "plan": asdict(plan), "machine": machine}))
    else:
        _print(found, plan, machine)
    return 1 if found.broken else 0


async def _run(run: Callable[[Plan], Awaitable[Found]], plan: Plan) -> Found:
    """Run a scenario. A signal ends it as an error does, with all processes that it has started."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_end_at_signal)
        found = await run(plan)
        nursery.cancel_scope.cancel()
    return found


async def _end_at_signal() -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for number in signals:
            raise Broken(f"ended by {signal.Signals(number).name}")


def _print(found: Found, plan: Plan, machine: Mapping[str, object]) -> None:
    print(f"{found.name}: {plan.keys:,} keys, {plan.rate:,.0f} calls/s, seed {plan.seed}; {machine}")
    for name in (name for name in {**found.figures, **found.beside} if name not in ("slowest", "said")):
        target = f"   (target {found.targets[name]})" if name in found.targets else ""
        ours = f"{_shown(found.figures[name])}{target}" if name in found.figures else ""
        theirs = f"   | casty: {_shown(found.beside[name])}" if name in found.beside else ""
        print(f"  {name:20} {ours}{theirs}")
    for one in found.figures.get("slowest", ()):
        print(f"    {one}")
    for text in found.beside.get("said", ()):
        print(f"casty: {text}")
    for text in found.broken:
        print(f"WRONG: {text}")
    print("no violations" if not found.broken else "violations were found")


def _shown(value: object) -> object:
    return f"{value:.3f}" if isinstance(value, float) else value


if __name__ == "__main__":
    sys.exit(main())
