"""Calls and streams beside those of others, in one run: `python -m benchmarks.rpc`, or `nox -s bench -- rpc`.

Two processes for each peer, on loopback, with the same small message. Peers take turns in every round, forwards and
backwards, and what counts is the ratio of medians: times of one machine mean little on another, and little on a busy
one.

Each system has one connection; HTTP/1.1 has one for each call in flight, and tentacoli sets ``TCP_NODELAY``. All send
three fields and get two back. swimring runs its whole stack: a node on both sides, a key of the other node, 20 other
patterns, and ``within=``. The peers state their time limit in their cheapest way. Bytes go in chunks of 64 KiB.

Calls that are in flight together share their reads and writes of the socket, so one call at a time gains much less.

The rates with 100 at a time vary most, so compare two releases by ``--beside-release --rounds 11``.

All Python systems of one table run on the same interpreter: the one that runs nox. Take an optimised build, such as
conda-forge's, because one that pyenv compiles with its defaults is slower.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median

from .installation import ROOT, default_folder, install_casty, last_release_in, npm_install, pip_install, versions
from .pairs import RELEASED, TITLES, Pair, PeerFailed, package_of

MIB = 1 << 20
TENTACOLI = "1.0.0"


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """One thing to measure, in the words of the clients."""

    name: str
    what: str
    how: dict[str, object] = field(default_factory=dict)


def measurements(seconds: float, *, bulk: int) -> list[Measurement]:
    """In the order of the columns."""
    return [
        *(
            Measurement(name=f"calls {at_once}", what="calls", how={"concurrency": at_once, "seconds": seconds})
            for at_once in (1, 100)
        ),
        Measurement(name="bulk", what="bulk", how={"chunk": 65536, "total": bulk}),
        Measurement(name="objects", what="objects", how={"count": int(20_000 * seconds)}),
    ]


Figures = dict[tuple[str, str], dict[str, float]]
"""By measurement and peer."""


def run(pairs: list[Pair], plan: list[Measurement], *, backwards: bool = False) -> Figures:
    """One round: everything once, the peers of one measurement right after each other. Who fails leaves ``pairs``."""
    found: Figures = {}
    for measurement in plan:
        for pair in pairs[:: -1 if backwards else 1]:
            if measurement.what in pair.can:
                try:
                    found[measurement.name, pair.peer] = pair.measure(measurement.what, **measurement.how)
                except PeerFailed as error:
                    print(f"{pair.peer} is not measured further, after {measurement.name}: {error}")
                    pairs.remove(pair)
                    pair.close()
    return found


def medians(rounds: list[Figures]) -> Figures:
    return {
        which: {part: median(one[which][part] for one in rounds) for part in parts}
        for which, parts in rounds[0].items()
        if all(which in one for one in rounds)
    }


def start(peers: list[str], folder: Path, stack: ExitStack) -> list[Pair]:
    """Those that can be installed and started; they end with ``stack``."""
    installers = {
        "swimring": partial(pip_install, anyio="anyio"),
        "tentacoli": partial(npm_install, folder, "tentacoli", TENTACOLI),
        "casty": install_casty,
        "rpyc": partial(pip_install, rpyc="rpyc"),
        "http": partial(pip_install, uvicorn="uvicorn", uvloop="uvloop", httptools="httptools", aiohttp="aiohttp"),
        "grpc": partial(pip_install, grpc="grpcio"),
    }
    release = last_release_in(stack.enter_context(tempfile.TemporaryDirectory())) if RELEASED in peers else ROOT
    pairs = []
    for peer in peers:
        if (reason := installers[package_of(peer)]()) is None:
            try:
                pair = Pair(peer, release if peer == RELEASED else ROOT, folder)
            except PeerFailed as error:
                reason = str(error)
            else:
                stack.callback(pair.close)
                pairs.append(pair)
        if reason is not None:
            print(f"{peer} is not measured: {reason}")
    return pairs


def print_table(found: Figures) -> None:
    print("| | calls a second, 1 at a time | 100 at a time | p99 at 100, ms | bytes, MiB/s | objects a second |")
    print("|---|---:|---:|---:|---:|---:|")
    columns = ("calls 1", "rate"), ("calls 100", "rate"), ("calls 100", "p99"), ("bulk", "rate"), ("objects", "rate")
    for peer, title in TITLES.items():
        cells = [
            format(found[name, peer][part], ".1f" if part == "p99" else ",.0f") if (name, peer) in found else ""
            for name, part in columns
        ]
        if any(cells):
            print(f"| {title} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="nox -s bench -- rpc", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one short round: whether it works, not how fast it is")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--beside-release", action="store_true", help="only release 0.10, without the peers")
    parser.add_argument("--folder", type=Path, default=default_folder(), help="for packages of npm (%(default)s)")
    asked = parser.parse_args()
    peers = ["swimring, within", RELEASED] if asked.beside_release else [one for one in TITLES if one != RELEASED]
    short = measurements(0.2, bulk=16 * MIB)
    rounds, plan = (1, short) if asked.quick else (asked.rounds, measurements(1.0, bulk=512 * MIB))
    with ExitStack() as stack:
        pairs = start(peers, asked.folder, stack)
        run(pairs, short)  # to warm up: caches, windows, branch predictors, V8
        found = [run(pairs, plan, backwards=number % 2 == 1) for number in range(rounds)]
    print(f"medians of {rounds} rounds; {versions('grpcio', 'rpyc', 'uvicorn', 'aiohttp', 'casty')}\n")
    print_table(medians(found))


if __name__ == "__main__":
    main()
