"""Compare membership with theory in virtual time: detection, dissemination, load and false positives.

Run it from the root of the repository: ``python -m benchmarks.membership_simulated``. The figures follow from the
seed and are the same on every machine. All of it takes a quarter of an hour of one processor; ``--large`` adds clusters
of 300 and 1,000 members, and Lifeguard with 64 and 1,000 members in place of 24 and 16, which takes hours.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import logging
from typing import TYPE_CHECKING

from tests.support.membership.experiments import (
    LARGE,
    FalsePositives,
    Pause,
    broadcast_hearing,
    dissemination_rounds,
    false_positives,
    first_detection,
    idle_load,
    random_pauses,
    stragglers,
)
from tests.support.membership.gossip_crowd import collect_rarely

if TYPE_CHECKING:
    from collections.abc import Sequence


def _detection_table(sizes: Sequence[int]) -> None:
    _head("Periods until a lost machine was noticed (lan, no refusals)", "members", *_DETECTION_COLUMNS)
    for each in (first_detection(size) for size in (3, *sizes) if size <= 100):
        figures = (each.suspected, each.paper, each.theory, each.dead, each.dead_theory, each.known)
        _row(each.members, *(f"{figure:.2f}" for figure in figures))


def _stragglers_table(_sizes: Sequence[int]) -> None:
    _head("Killed processes (30 members): when the last one knew", "loss", "seed", "deaths", "a second late", "worst")
    for loss in (0.0, 0.05, 0.2):
        for seed in (1, 2):
            found = stragglers(30, loss=loss, seed=seed)
            _row(f"{loss:.0%}", seed, found.deaths, found.late, f"{found.longest:.2f} s")


def _dissemination_table(sizes: Sequence[int]) -> None:
    _head("Gossip intervals until an update was known", "members", "others talk", *_DISSEMINATION_COLUMNS)
    for size in sizes:
        for busy in (False, True):
            found = dissemination_rounds(size, busy=busy)
            figures = (found.log, found.half, found.all, found.worst)
            _row(size, "all the time" if busy else "no", *(f"{figure:.2f}" for figure in figures))


def _broadcast_table(sizes: Sequence[int]) -> None:
    _head("Seconds until all had heard a broadcast", "members", "mean", "longest")
    for hearing in map(broadcast_hearing, sizes):
        _row(hearing.members, f"{hearing.mean:.2f}", f"{hearing.longest:.2f}")


def _load_table(sizes: Sequence[int]) -> None:
    _head("Load of a quiet member per period", "members", "datagrams", "bytes in them", "bytes in streams")
    for load in map(idle_load, sizes):
        _row(load.members, f"{load.datagrams:.2f}", f"{load.datagram_bytes:.0f}", f"{load.stream_bytes:.1f}")


def _slow_table(sizes: Sequence[int]) -> None:
    members = 64 if LARGE in sizes else 24
    _head(f"Members that were well and were declared dead ({members} members, 120 s)", "slow", *_FALSE_COLUMNS)
    for slow in (1, members // 8, members // 4):
        for lifeguard in (False, True):
            _false_row(str(slow), false_positives(members, slow, lifeguard=lifeguard))


def _pauses_table(sizes: Sequence[int]) -> None:
    large = LARGE in sizes
    members, within = (LARGE, 60.0) if large else (16, None)
    how = "that begin within a minute and overlap" if large else "one after the other"
    _head(f"The same with 5 % loss and 20 random pauses of 5 % of {members} members, {how}", "pause", *_FALSE_COLUMNS)
    kinds: tuple[Pause, ...] = ("blocked",) if large else ("stopped", "blocked")
    for kind in kinds:
        for lifeguard in (True, False):
            for seed in (1,) if large else (1, 2, 3):
                found = random_pauses(members, kind=kind, lifeguard=lifeguard, within=within, seed=seed)
                _false_row(f"{kind}, seed {seed}", found)


_DETECTION_COLUMNS = ("suspected", "SWIM", "theory", "declared dead", "theory", "known to all")
_DISSEMINATION_COLUMNS = ("ln n", "to half", "to the last", "worst of 20")
_FALSE_COLUMNS = ("Lifeguard", "events", "at members that were well", "suspicions", "views equal after")
TABLES = {
    "detection": _detection_table,
    "stragglers": _stragglers_table,
    "dissemination": _dissemination_table,
    "broadcasts": _broadcast_table,
    "load": _load_table,
    "slow": _slow_table,
    "pauses": _pauses_table,
}


def _head(title: str, *columns: str) -> None:
    print(f"\n{title}\n")
    _row(*columns)
    print("|---:" * len(columns) + "|", flush=True)


def _row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def _false_row(what: str, found: FalsePositives) -> None:
    lifeguard, agreed = "on" if found.lifeguard else "off", f"{found.agreed_after:.1f} s"
    _row(what, lifeguard, found.everywhere, found.at_the_well, found.suspicions, agreed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("tables", nargs="*", choices=[*TABLES, []], help="which of them; by default all")
    parser.add_argument("--large", action="store_true", help="clusters of 300 and 1,000 members, too")
    arguments = parser.parse_args()
    collect_rarely()
    logging.getLogger("swimring").setLevel(logging.ERROR)  # slow members make many warnings, which are right
    sizes = (10, 30, 100, 300, LARGE) if arguments.large else (10, 30, 100)
    for name in arguments.tables or TABLES:
        TABLES[name](sizes)


if __name__ == "__main__":
    main()
