"""The life cycle of an `Activation` as a table: each phase, the events that may happen in it, and the next phase.

An activation claims a lease, gets a first state if none is stored, and serves. The first two phases are the *opening*:

    claiming --> loading <--> serving --> moving --> closed      A deletion leads from serving back to loading.
       |            '-----------------------^                    The end of the lease closes the key in any phase.
       '--> failed

The phase says what a call *waits for*. Whether it may *begin* or *answer* is up to the lease, which has states of its
own. The phase follows them in the same step, with one exception. If the process has paused, as in a long garbage
collection, another node may have opened the key. The lease is then UNCONFIRMED until this node has found out:

    ``lease.state``   phase              a call may begin   an answer may leave   a pause makes the lease
    OPEN              loading, serving   yes                yes                   UNCONFIRMED
    UNCONFIRMED       loading, serving   it waits           it waits              (it becomes OPEN or CLOSED by itself)
    MOVING            moving             no                 yes                   CLOSED
    CLOSED            closed             no                 no

After a pause any task may run first, and the lease still looks OPEN until ``pauses.notice()`` has seen the gap in the
clock. So call that before you rely on ``lease.state``. It closes moving keys at once, perhaps that of its caller.
Prefer the checks that call it for you:

    to ask                      use                                 waits while UNCONFIRMED   notices a pause
    may a call begin?           `LeasedKey.wait_open`               yes                       yes
                                ``lease.state is OPEN``             no                        no
    may an answer leave?        ``leases.wait_confirmed``           yes                       yes
                                ``leases.holds``                    no                        yes
                                ``lease.is_held``                   no                        no
    has the key begun to go?    ``lease.end_cause is not None``     no                        no

The key may be opened again once ``lease.is_closed``, for which ``lease.wait_closed`` waits. For a durable key, that
comes later than CLOSED if its last state is still on its way to the database.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final

from swimring.errors import LocalProtocolError

if TYPE_CHECKING:
    from collections.abc import Mapping


class Phase(enum.Enum):
    """What an activation does with its calls."""

    __hash__ = object.__hash__  # quicker than the hash of an enum, which is written in Python

    CLAIMING = "calls wait for a lease"
    LOADING = "calls wait for a first state, if the key has none"
    SERVING = "calls begin and end"
    MOVING = "running calls may finish, and none begins"
    FAILED = "the claim has yielded no lease, or no state that can be decoded; the next call makes a new activation"
    CLOSED = "all calls are cancelled; the next one makes a new activation"


class Event(enum.Enum):
    """What changes the phase. Each event is applied by one method of `Activation`."""

    __hash__ = object.__hash__

    CLAIMED = "the claim has yielded a lease, and the stored state is decoded"
    CLAIM_FAILED = "it has not, or was given up"
    LOAD_ENDED = "the key has a state, or no call waits for one. A load that raises ends the lease instead"
    STATE_NEEDED = "a call finds no state: the key was deleted, or was opened ahead of its first call"
    MOVE_BEGAN = "the ring names another node, or an operator restarts the key"
    LEASE_ENDED = "the fence is void"


# Each call compares these, and a global of a module is quicker to look up than a member of an enum.
CLAIMING: Final = Phase.CLAIMING
LOADING: Final = Phase.LOADING
SERVING: Final = Phase.SERVING
MOVING: Final = Phase.MOVING
FAILED: Final = Phase.FAILED
CLOSED: Final = Phase.CLOSED

LEASED_PHASES: Final = (SERVING, LOADING, MOVING)
"""The phases in which the key has a lease that has not ended."""

NEXT: Final[Mapping[tuple[Phase, Event], Phase]] = {
    (CLAIMING, Event.CLAIMED): LOADING,
    (CLAIMING, Event.CLAIM_FAILED): FAILED,
    (LOADING, Event.LOAD_ENDED): SERVING,
    (LOADING, Event.MOVE_BEGAN): MOVING,
    (LOADING, Event.LEASE_ENDED): CLOSED,
    (SERVING, Event.STATE_NEEDED): LOADING,
    (SERVING, Event.MOVE_BEGAN): MOVING,
    (SERVING, Event.LEASE_ENDED): CLOSED,
    (MOVING, Event.LEASE_ENDED): CLOSED,
    # A move and the end of the lease cancel a load, whose task ends a little later.
    (MOVING, Event.LOAD_ENDED): MOVING,
    (CLOSED, Event.LOAD_ENDED): CLOSED,
}
"""A missing pair is illegal."""


def next_phase(phase: Phase, event: Event) -> Phase:
    """Return the phase after ``event``.

    Raises:
        LocalProtocolError: ``event`` is illegal in ``phase``.
    """
    try:
        return NEXT[phase, event]
    except KeyError:
        raise LocalProtocolError(f"{event.name.lower()} is illegal for a key that is {phase.name.lower()}") from None
