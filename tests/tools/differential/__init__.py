"""Differential testing: a scenario runs under equal seeds with today's source and with that of a commit.

    python -m tests.tools.differential recovery                         beside the last release
    python -m tests.tools.differential recovery --against HEAD --seeds 50

A rewrite that keeps the behaviour gives equal outcomes. Each other module of this package is the scenario of one
mechanism. It has a function ``outcomes(seed)``, which draws a program, runs it, and returns lines of text. It uses only
names that both sources have. The status is 1 if any line differs.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from swimring.testing import Latency, SimulatedDatabase, open_sim_cluster

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from swimring.testing import SimCluster

_INSTANT = Latency(low=1e-7, high=1e-7)


def keep_task_order() -> None:
    """Let this simulation run tasks that wake together in the order of their creation, as after a deletion."""
    importlib.import_module("trio._core._run")._r.shuffle = lambda _batch: None


def open_cluster_without_jitter() -> AbstractAsyncContextManager[SimCluster]:
    """Open a cluster whose delays are fixed and negligible, and whose tasks keep their order.

    A simulation draws the delay of each packet and statement, and the order of tasks that wake together, from its seed.
    One more packet or task in either source would shift all later draws, and calls that race would get other results.
    """
    keep_task_order()
    importlib.import_module(SimulatedDatabase.__module__)._DEFAULT_LATENCY = _INSTANT
    return open_sim_cluster(rules=(), latency=_INSTANT)
