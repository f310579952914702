"""The life cycle of a lease as a table: each state, the events that may happen in it, and the state that follows."""

import enum
from collections.abc import Mapping
from typing import Final

from swimring.errors import LocalProtocolError


class State(enum.Enum):
    """The state of a lease."""

    # `Enum.__hash__` is written in Python, and so is slow. Each call of a key looks a state up several times.
    __hash__ = object.__hash__

    WAITING = "the ring names another node, or none"
    CLAIMING = "this node asks all nodes that may hold the key"
    OPEN = "this node serves the key"
    UNCONFIRMED = "this process paused, and asks whether another node has opened the key"
    MOVING = "the key goes to another node; what runs may finish within the budget"
    CLOSED = "the fence is void"


class LeaseEvent(enum.Enum):
    """An event that changes the state of a lease."""

    ASSIGNED = "the ring names this node"
    REASSIGNED = "the ring names another node, or this one drains"
    ACQUIRED = "all nodes that may hold the key have answered, or are dead"
    ENDED = "the body ended, or the key was idle"
    SUPERSEDED = "another node has a later fence"
    PAUSED = "this process paused for so long that others may have replaced it"
    CONFIRMED = "no other node has opened the key"
    FROZEN = "another node may have opened the key during a pause"
    DONE = "what ran has ended, or the budget is over"


NEXT: Final[Mapping[tuple[State, LeaseEvent], State]] = {
    (State.WAITING, LeaseEvent.ASSIGNED): State.CLAIMING,
    (State.CLAIMING, LeaseEvent.REASSIGNED): State.WAITING,
    (State.CLAIMING, LeaseEvent.ACQUIRED): State.OPEN,
    (State.CLAIMING, LeaseEvent.ENDED): State.CLOSED,
    (State.OPEN, LeaseEvent.REASSIGNED): State.MOVING,
    (State.OPEN, LeaseEvent.ENDED): State.CLOSED,
    (State.OPEN, LeaseEvent.SUPERSEDED): State.CLOSED,
    (State.OPEN, LeaseEvent.PAUSED): State.UNCONFIRMED,
    (State.UNCONFIRMED, LeaseEvent.CONFIRMED): State.OPEN,
    (State.UNCONFIRMED, LeaseEvent.ENDED): State.CLOSED,
    (State.UNCONFIRMED, LeaseEvent.SUPERSEDED): State.CLOSED,
    (State.UNCONFIRMED, LeaseEvent.FROZEN): State.CLOSED,
    (State.MOVING, LeaseEvent.DONE): State.CLOSED,
    (State.MOVING, LeaseEvent.SUPERSEDED): State.CLOSED,
    (State.MOVING, LeaseEvent.FROZEN): State.CLOSED,
}
"""A missing pair is illegal."""

HOLDING: Final = frozenset({State.OPEN, State.MOVING})
"""The states in which the fence is valid: checkpoints are accepted, and replies leave the node."""

FENCED: Final = HOLDING | {State.UNCONFIRMED}
"""The states in which the lease has a fence that a later one supersedes."""


def next_state(state: State, event: LeaseEvent) -> State:
    """Return the state after ``event``.

    Raises:
        LocalProtocolError: ``event`` is illegal in ``state``.
    """
    try:
        return NEXT[state, event]
    except KeyError:
        raise LocalProtocolError(f"{event.name.lower()} is illegal for a lease that is {state.name.lower()}") from None
