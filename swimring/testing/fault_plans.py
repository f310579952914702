"""Random faults as a plan: a list of steps that follows from the seed, and can be printed and run without some."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from swimring.errors import ConfigError

from .simulation import dice

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from .task_order import Turn

FAULT_KINDS: Final = ("crash", "freeze", "drain", "pause", "partition", "loss", "clock", "disk", "storage")
"""The faults that a plan draws from by default."""
ALL_AT_ONCE: Final = "power cut"
"""A fault of all nodes, which a plan has only on request."""
_LONGEST: Final = 20.0
"""Seconds of a step: enough for a death by silence, and for both sides of a partition to serve."""


@dataclass(frozen=True, slots=True)
class FaultStep:
    """One fault of a plan."""

    at: float
    """Seconds from the start of the plan. A step begins later if the nodes of the one before it are not back yet."""
    fault: str
    """One of `FAULT_KINDS`, or ``"power cut"``."""
    nodes: tuple[str, ...]
    """The names of the nodes that it affects."""
    seconds: float
    """How long it lasts, or how long the nodes stay down."""

    def __post_init__(self) -> None:
        """Check the kind.

        Raises:
            ConfigError: it is unknown.
        """
        _check_kind(self.fault)


def _check_kind(fault: str) -> None:
    if fault not in {*FAULT_KINDS, ALL_AT_ONCE}:
        raise ConfigError("fault", fault, ", ".join((*FAULT_KINDS, ALL_AT_ONCE)))


def plan_faults(
    names: Sequence[str], seconds: float, *, kinds: Iterable[str], at_most: int, seed: object
) -> list[FaultStep]:
    """Draw steps that follow each other within ``seconds``, each for at most ``at_most`` of the nodes ``names``.

    Raises:
        ConfigError: there are no nodes or kinds, a kind is unknown, or ``at_most`` is below 1.
    """
    chosen = [kinds] if isinstance(kinds, str) else sorted(kinds)
    for kind in chosen:
        _check_kind(kind)
    if not (names and chosen and at_most >= 1):
        raise ConfigError("random_faults", (names, chosen, at_most), "running nodes, some kinds, and at_most from 1 on")
    plan, now = list[FaultStep](), 0.0
    for number in itertools.count():
        rng = dice("fault", seed, number)  # of its own, so that no step depends on the draws of another
        at = round(now + rng.uniform(0, min(3.0, seconds / 4)), 3)
        if at >= seconds:
            break
        # Most faults in practice are too short for a verdict of the failure detector, and some are far longer.
        lasts = round(min(rng.uniform(0.05, rng.choice((2.0, _LONGEST))), seconds - at), 3)
        fault, nodes = rng.choice(chosen), rng.sample(names, rng.randint(1, min(at_most, len(names))))
        plan.append(FaultStep(at, fault, tuple(names if fault == ALL_AT_ONCE else sorted(nodes)), lasts))
        now = at + lasts
    return plan


@dataclass(frozen=True, slots=True)
class Plan:
    """The steps of one call of `SimCluster.random_faults`, and the seconds that the call takes at least."""

    steps: tuple[FaultStep, ...]
    lasting: float


@dataclass(frozen=True, slots=True)
class Scenario:
    """The parts of a test that a reduction varies, each in the order in which the test begins them."""

    plans: tuple[Plan, ...]
    calls: tuple[tuple[int, ...], ...]
    """For each load, the numbers of its calls."""
    nodes: tuple[int, ...] = ()
    """For each call of `SimCluster.start`, the number of its nodes."""
    order: tuple[Turn, ...] | None = None
    """The turns at which tasks do not run in the order of their creation; None if the seed decides all turns."""
