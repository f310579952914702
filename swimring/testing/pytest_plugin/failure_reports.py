"""The section that a failed test adds to the report of pytest, with the command that replays the test."""

import datetime
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from swimring._internal.nested_errors import leaves_of
from swimring._internal.platforms import quote, with_variables
from swimring.testing.failures.failing_call import failing_call
from swimring.testing.failures.unfinished_calls import unfinished_calls
from swimring.testing.world.runtime.call_sites import Origin, origin_of
from swimring.testing.world.runtime.sim_host import EPOCH_MS
lazy from swimring.testing.exploration.trials import TrialRun
lazy from swimring.testing.processes.real_cluster import RealCluster
lazy from swimring.testing.simulated.sim_cluster import SimCluster

from .cluster_tests import ClusterTest, SimulatedRun, seed_of
from .fixtures import DeferredFixture
from .pytest_workers import hash_seed

_OPTIONS_OF_ONE_RUN: Final = ("--swimring", "--basetemp")
"""Options that a replay leaves out: a sweep deletes the folder of its ``--basetemp``."""
_VERBOSITY: Final = ("--quiet", "--verbose", "--exitfirst", "--pdb")
_LAST_LINES: Final = 40
_LAST_LINES_BESIDE_A_CALL: Final = 5
_RANDOM_HASH_SEED: Final = (
    "    (the hash seed of this run was random, and is 0 in that one: what is in the order of a set can differ)"
)


def report_run(test: ClusterTest, run: SimulatedRun, *, cause: str = "") -> str:
    """Describe ``run`` if it has failed in its cluster. ``cause`` describes the fault of an exploration."""
    if run.error is None or run.cluster is None:
        return ""
    replay = replay_command(test.item, run.explored)
    report = failure_report(run.cluster, replay, hash_seed_known=bool(hash_seed()), error=run.error, cause=cause)
    if cause:  # the test has passed without the fault, so its fixtures fit
        return report
    return "\n\n".join([*_outside_of_simulation(test, run.cluster), report])


def _outside_of_simulation(test: ClusterTest, cluster: SimCluster) -> Iterator[str]:
    """Yield a note for each part of the test that has stayed in the real world, and may be why it has failed."""
    if (address := cluster.network._refused_on_loopback) is not None:  # noqa: SLF001 - only for this report
        yield (
            f"note: a connection to {address} was refused. Each simulated host has its own loopback, and cannot reach "
            "a real server, such as that of a fixture: start the server with cluster.run, and call it by its host name"
        )
    values = test.item.funcargs
    plain = []
    for definition, (function, _) in test.fixtures.items():
        code = getattr(function, "__code__", None)
        is_of_user = code is not None and origin_of(code.co_filename) is Origin.USER
        if is_of_user and not isinstance(values.get(definition.argname), DeferredFixture | None):
            plain.append(definition.argname)
    if plain:
        date = datetime.datetime.fromtimestamp(EPOCH_MS / 1000, datetime.UTC).date()
        yield (
            f"note: the simulated date begins at {date}, but plain fixtures ({', '.join(plain)}) see today's, so a "
            "token of theirs is not yet valid. A fixture that takes `cluster` runs in the simulation"
        )


def failure_report(
    cluster: SimCluster, replay: str, *, hash_seed_known: bool, error: BaseException | None = None, cause: str = ""
) -> str:
    """Describe a failed simulation: its ``cause``, the failing call or the open ones, its command, the faults."""
    call = _failing_call(cluster, error)
    events = []
    if not call and not cause:
        call = unfinished_calls(cluster.call_log)
        events = cluster.history.timeline()
    return "\n".join(
        [
            *([cause, ""] if cause else []),
            *call,
            f"seed {cluster.network.seed}; to see it again:",
            f"    {replay}",
            *([] if hash_seed_known else [_RANDOM_HASH_SEED]),
            f"nodes: {len(cluster.nodes)}, {cluster.network.trace!r}",
            "",
            "faults:",
            *(cluster.history.schedule() or ["   none"]),
            *(["", "the last events of each node, in virtual seconds:", *events] if events else []),
        ]
    )


def real_report(cluster: RealCluster, replay: str = "", error: BaseException | None = None) -> str:
    """Describe a failed run on processes: the failing call, its command, the faults, and the output of each node."""
    call = _failing_call(cluster, error)
    hash_seeds = "; ".join(f"{node.name} {', '.join(map(str, node.hash_seeds))}" for node in cluster.nodes)
    parts = [*call, f"seed {cluster.seed}; for the same faults and hash seeds, with other timing:", f"    {replay}"]
    parts += [f"{cluster!r}", f"PYTHONHASHSEED of each life: {hash_seeds or 'none'}"]
    parts += ["", "what was done:", *(cluster.history.schedule() or ["   nothing"])]
    for node in cluster.nodes:
        lines = [f"    {line}" for line in list(node.said)[-(_LAST_LINES_BESIDE_A_CALL if call else _LAST_LINES) :]]
        parts += ["", f"{node!r} said:", *(lines or ["nothing"])]
    return "\n".join(parts)


def _failing_call(cluster: SimCluster | RealCluster, error: BaseException | None) -> list[str]:
    lines = failing_call(cluster.call_log, cluster.history, cluster.loads, leaves_of(error))
    return [*lines, ""] if lines else []


def replay_command(item: pytest.Item, explored: TrialRun | None = None) -> str:
    """Return the command that repeats the current run of ``item``."""
    option = item.config.option
    test = quote(item.nodeid, always=True)
    command = ["pytest", test, *_project_options(item.config), f"--swimring-seed {seed_of(item)}"]
    if explored is not None:
        command.append(str(explored.trial))
    if option.swimring_real:
        command.append("--swimring-real-faults" if option.swimring_real_faults else "--swimring-real")
    if option.swimring_storage is not None:
        command.append("--swimring-storage URL")  # the real one may have a password
    return with_variables(" ".join(command), hash_seed(), defaults={"PYTHONHASHSEED": "0"})


def _project_options(config: pytest.Config) -> list[str]:
    """Return the options of this run that belong to the project: no paths, verbosity or options of sweeps."""
    given = [str(argument) for argument in config.invocation_params.args]
    options = list[str]()
    is_passed_on = False
    for previous, argument in itertools.pairwise(["", *given]):
        if argument in config.args and not _is_value_of(config, previous, argument):
            continue
        if argument.startswith("-"):
            is_passed_on = argument.startswith("--") and not argument.startswith(_OPTIONS_OF_ONE_RUN)
            is_passed_on = is_passed_on and argument not in _VERBOSITY
        if is_passed_on:  # an option, or the value that follows it
            options.append(quote(argument))
    return options


def _is_value_of(config: pytest.Config, option: str, path: str) -> bool:
    """Return whether ``option`` has taken the ``path`` that follows it, as in ``pytest tests --rootdir tests``."""
    if not option.startswith("--"):
        return False
    parsed: object = config.getoption(option, None)
    values = parsed if isinstance(parsed, list) else [parsed]
    return path in values or Path(path) in values
