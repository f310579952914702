"""The programs of a seed, and the fault that they share, as plain values."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import StrEnum, auto
from random import Random

PROGRAMS = 16
"""Programs of one seed. They run at once, over the same connections."""
WINDOW = 16 * 1024
"""The window of each stream. A few items fill it."""
_SIZES = ([1], [3_900], [1, 3_900, 9_000, 40_000])


class Kind(StrEnum):
    """The remote form of the far side."""

    CHANNEL = auto()
    YIELDS = auto()
    NAMED = auto()
    REPLY = auto()


class Limit(StrEnum):
    """The caller's use of the cancel scope around its call."""

    NONE = auto()
    EXPIRES = auto()
    PUT_OFF = auto()
    LIFTED = auto()
    AROUND_START = auto()
    SHIELDED = auto()


class Fault(StrEnum):
    """The fate of the first server."""

    NONE = auto()
    DRAIN = auto()
    UNNOTICED_DRAIN = auto()
    """It refuses its keys before the callers have that news."""
    CRASH = auto()


@dataclass(frozen=True)
class Send:
    pause: float
    size: int
    patience: float
    """Seconds after which it is cancelled."""


@dataclass(frozen=True)
class Receiver:
    pause: float
    patiences: tuple[float, ...]


@dataclass(frozen=True)
class Traffic:
    """The tasks at both ends of one direction."""

    senders: list[list[Send]]
    receivers: list[Receiver]


@dataclass(frozen=True, kw_only=True)
class Plan:
    key: str
    kind: Kind
    limit: Limit
    first_limit: float
    """Seconds that the caller's scope has at first."""
    from_client: bool
    through_proxy: bool
    has_state: bool
    errors: tuple[type[Exception], ...]
    """Tasks of the far side raise these at its end."""
    closes_after: float | None
    """Seconds after which the caller closes its end, under its own tasks."""
    far_side_sends_eof: bool
    begins_after: float = field(repr=False)
    up: Traffic = field(repr=False)
    down: Traffic = field(repr=False)


def fault_of(seed):
    return list(Fault)[seed % len(Fault)]


def seed_with(fault, number):
    """Return one of the seeds that have ``fault``."""
    return number * len(Fault) + list(Fault).index(fault)


def draw_plans(seed):
    return [_draw_plan(f"{seed}/{number}") for number in range(PROGRAMS)]


def _draw_plan(name):
    rng = Random(name)
    kind = rng.choice([Kind.CHANNEL, *Kind])
    has_own_items = kind in {Kind.CHANNEL, Kind.YIELDS}
    through_proxy = has_own_items and rng.random() < 0.3
    has_state = rng.random() < 0.4
    limit = rng.choice([Limit.NONE, *Limit])
    errors = ()
    if has_own_items:
        errors = rng.choice([(), (), (KeyError,), (KeyError, ValueError)])
    closes_after = None
    if kind is Kind.CHANNEL and not through_proxy and rng.random() < 0.4:
        closes_after = rng.uniform(0, 1)
    if kind is Kind.YIELDS:
        up = _draw_traffic(rng, senders=0)
        down = _draw_traffic(rng, senders=1)
    else:
        up = _draw_traffic(rng, senders=rng.randint(1, 3))
        down = _draw_traffic(rng, senders=rng.randint(1, 3))
    return Plan(
        key=f"state {name}" if has_state else name,
        kind=kind,
        limit=limit,
        first_limit={Limit.NONE: math.inf, Limit.EXPIRES: rng.uniform(0, 2)}.get(limit, 1),
        from_client=rng.random() < 0.4,
        through_proxy=through_proxy,
        has_state=has_state,
        errors=errors,
        closes_after=closes_after,
        # On a named stream, only `send_eof` completes a large item whose `send` was cancelled.
        far_side_sends_eof=not has_own_items or rng.random() < 0.5,
        begins_after=rng.uniform(0, 0.012),
        up=up,
        down=down,
    )


def _draw_traffic(rng, *, senders):
    def draw_patience():
        return rng.choice([math.inf, math.inf, 0, rng.uniform(0, 0.3)])

    def draw_sender():
        sizes = rng.choice(_SIZES)
        sends = [Send(rng.choice([0, 0, 0.2]), rng.choice(sizes), draw_patience()) for _ in range(rng.randrange(9))]
        if rng.random() < 0.3:  # a last burst, whose sends are cancelled before credit can return
            sends += [Send(0, max(sizes), 0.001)] * 5
        return sends

    def draw_receiver():
        return Receiver(rng.choice([0, 0.1, 0.4]), (draw_patience(), draw_patience(), 5))

    return Traffic([draw_sender() for _ in range(senders)], [draw_receiver() for _ in range(rng.randint(1, 3))])
