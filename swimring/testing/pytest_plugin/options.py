"""The options and marks of the plugin, and the restart that some options need."""

import argparse
import math
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from swimring._internal.platforms import Feature, has

from .gap_summary import ALLOW_GAPS, typed_options
from .pytest_workers import hash_seed

_SEED_OPTION: Final = "--swimring-seed"
_NEED_A_HASH_SEED: Final = frozenset(
    {_SEED_OPTION, "--swimring-explore", "--swimring-explore-strict", "--swimring-fault"}
)
_MOST_TRIALS: Final = 100


def add_options(parser: pytest.Parser) -> None:
    """Add the options of this plugin."""
    group = parser.getgroup("swimring", "simulated clusters")
    group.addoption(_SEED_OPTION, type=int, metavar="N", help="the seed of every simulated cluster (default: 0)")
    group.addoption(
        "--swimring-seeds",
        type=int,
        default=1,
        metavar="N",
        help="run every test that takes `cluster` under N seeds, in a process for each processor; "
        "the lowest seed that fails is shown with the command that replays it",
    )
    group.addoption(
        "--swimring-explore",
        action="store_true",
        help="run every test that takes `cluster` again with a fault at each await, call and commit of its nodes, "
        "and with its calls overlapping",
    )
    group.addoption(
        "--swimring-explore-strict",
        action="store_true",
        help="as --swimring-explore, but each warning fails the test; "
        "a later release may find more, and turn such a run red",
    )
    group.addoption(
        "--swimring-explore-faults",
        type=int,
        default=_MOST_TRIALS,
        metavar="N",
        help="the most faults that --swimring-explore tries for each test, and half as many extra ones, "
        "which only warn (default: %(default)s)",
    )
    group.addoption(
        "--swimring-fault",
        action="append",
        metavar="FAULT",
        help="repeat one run of --swimring-explore, with a fault from its report: 'crash at order+3 #1'; "
        "with 'closely' at its end, a hang fails the test",
    )
    group.addoption(
        "--swimring-real",
        action="store_true",
        help="run tests that take `cluster` on real processes and in real time; "
        "a test that needs what only a simulation offers is skipped",
    )
    group.addoption(
        "--swimring-real-faults",
        action="store_true",
        help="as --swimring-real, with the faults of a simulation: network, clocks, disks, storage and random_faults",
    )
    group.addoption(
        "--swimring-storage",
        metavar="URL",
        help="a URL of PostgreSQL or MongoDB for real processes, where each test gets its own schema or database "
        "(default: a temporary SQLite file)",
    )
    group.addoption(
        "--swimring-picture",
        metavar="FILE",
        help="draw the simulation into this HTML file, also if it passes; with several tests, their names are added",
    )
    group.addoption(
        "--swimring-twice", action="store_true", help="run each seed twice, and fail at the first event that differs"
    )
    group.addoption("--swimring-no-shrink", action="store_true", help="do not reduce failures")
    group.addoption(
        "--swimring-shrink-for",
        type=float,
        metavar="SECONDS",
        help="reduce each failure, for at most this long (default: 60, for failures in sweeps and under random_faults)",
    )
    group.addoption("--swimring-reduce", action="store_true", help="run a test on request (set by the reduction)")
    group.addoption("--swimring-replacement", action="store_true", help=argparse.SUPPRESS)  # set by an exploration
    group.addoption("--swimring-processes", type=int, metavar="N", help="how many processes sweep, and reduce")
    group.addoption("--swimring-share", default=None, help="the seeds of one process of a sweep (set by the sweep)")


def check_options(config: pytest.Config) -> None:
    """Set the options that others imply.

    Raises:
        UsageError: options do not fit each other, or the budget of a reduction is no duration.
    """
    config.option.swimring_real |= config.getoption("swimring_real_faults")
    if config.getoption("swimring_storage") is not None and not config.getoption("swimring_real"):
        raise pytest.UsageError("--swimring-storage is for real processes: add --swimring-real-faults")
    if config.getoption("swimring_real") and config.getoption("swimring_seeds") != 1:
        raise pytest.UsageError("--swimring-seeds sweeps schedules, and real processes (--swimring-real) have none")
    if config.getoption("swimring_real") and config.getoption("swimring_twice"):
        raise pytest.UsageError("--swimring-twice compares schedules, and real processes (--swimring-real) have none")
    if not 0 <= (config.getoption("swimring_shrink_for") or 0) < math.inf:
        raise pytest.UsageError("--swimring-shrink-for takes a finite number of seconds, from 0 on")
    config.option.swimring_explore |= config.getoption("swimring_explore_strict")


def add_marks(config: pytest.Config) -> None:
    """Register the marks of this plugin."""
    config.addinivalue_line(
        "markers", f"{ALLOW_GAPS}: a fault or a check of this test has no effect on purpose, so the summary is silent"
    )
    config.addinivalue_line(
        "markers", "swimring_accept(*names): an exploration gives no warning at these handlers, services or functions"
    )
    config.addinivalue_line("markers", "swimring_seed(seed): the seed of this test, unless --swimring-seed gives one")
    config.addinivalue_line(
        "markers",
        "swimring_sometimes(*situations): a sweep of this test fails unless `sometimes` reports each of these",
    )
    config.addinivalue_line(
        "markers", "swimring(**settings): the arguments of `open_sim_cluster` for the fixture `cluster` of this test"
    )
    config.addinivalue_line(
        "markers",
        "swimring_order(iterations): tasks run in the order of their creation, except at these iterations of a report",
    )


def restart_for_hash_seed(config: pytest.Config) -> None:
    """Restart pytest with a fixed hash seed if a run has to repeat: that seed decides the order of sets."""
    can_restart = _is_main_program(config) and hasattr(config, "_ensure_unconfigure")
    if typed_options(config) & _NEED_A_HASH_SEED and not hash_seed() and can_restart:
        config._ensure_unconfigure()  # noqa: SLF001 - there is no public way to restore the standard streams
        command = [sys.executable, *sys.orig_argv[1:]]
        environment = {**os.environ, **hash_seed(default="0")}
        if not has(Feature.EXEC):  # `execve` would end this process at once, and the shell get no status of the tests
            sys.exit(subprocess.call(command, env=environment))  # noqa: S603 - the arguments of this process
        os.execve(sys.executable, command, environment)  # noqa: S606


def _is_main_program(config: pytest.Config) -> bool:
    """Return whether this process runs nothing but pytest, so that another process can replace it."""
    program = Path(sys.argv[0])
    named = program.name in ("pytest", "py.test") or program.parts[-2:] == ("pytest", "__main__.py")
    return named and sys.argv[1:] == [*map(str, config.invocation_params.args)] and sys.gettrace() is None
