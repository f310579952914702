"""Keeps waiting casts in their order when a key with resources closes, and opens again on the same node.

Other keys stay open through a deletion, so their calls keep their order. A key with resources closes, which wakes all
of its waiting calls at once. Trio runs them in any order, and the key's `CastLine` is gone with its `Activation`:

    arrival         cast 1, which deletes the key, cast 2, cast 3
    next opening    cast 3, cast 2

An *opening* is here the time of one `Activation`. Each waiting cast has a *ticket* that outlasts it.

Invariant: a call queues in an opening only after all casts ahead of it have queued there, or have left. While the key
stays open, that takes no wait.
"""

import trio

from swimring.rpc import IncomingCall
from swimring.state import StateKey


class _Ticket:
    """A link in the chain of a key's casts that have not begun."""

    __slots__ = ("ahead", "behind", "changed", "has_left", "opening")

    def __init__(self, ahead: _Ticket | None) -> None:
        self.ahead = ahead
        self.behind: _Ticket | None = None
        self.opening = -1
        """The number of the last opening in which the cast has queued."""
        self.has_left = False
        self.changed = trio.lowlevel.ParkingLot()


class CastOrder:
    """The tickets of one node. Each belongs to a waiting call, so the bounds on calls bound them too."""

    def __init__(self) -> None:
        self._tickets: dict[int, _Ticket] = {}
        """By the `id` of the call."""
        self._last: dict[StateKey, _Ticket] = {}

    def has_casts(self, state_key: StateKey) -> bool:
        """Return whether a cast waits for the key."""
        return state_key in self._last

    def enter(self, state_key: StateKey, call: IncomingCall | None) -> None:
        """Give ``call`` a ticket, if it is a cast and has none. `leave` has to follow."""
        if call is None or not call.cast or id(call) in self._tickets:
            return
        ticket = _Ticket(ahead=self._last.get(state_key))
        if ticket.ahead is not None:
            ticket.ahead.behind = ticket
        self._tickets[id(call)] = self._last[state_key] = ticket

    async def wait_queued(self, state_key: StateKey, call: IncomingCall | None, opening: int) -> None:
        """Wait until the casts ahead have queued in ``opening``. ``call`` has to queue before it next waits."""
        ticket = self._tickets.get(id(call))
        ahead = self._last.get(state_key) if ticket is None else ticket.ahead
        while ahead is not None and ahead.opening < opening:
            if ahead.has_left:
                ahead = ahead.ahead
            else:
                await ahead.changed.park()
        if ticket is not None:
            ticket.opening = opening
            ticket.changed.unpark_all()

    def leave(self, state_key: StateKey, call: IncomingCall | None) -> None:
        """Give up the ticket of ``call``, if it has one, because it begins or fails."""
        ticket = self._tickets.pop(id(call), None)
        if ticket is None:
            return
        ticket.has_left = True
        ticket.changed.unpark_all()
        if ticket.ahead is not None:
            ticket.ahead.behind = ticket.behind
        if ticket.behind is not None:
            ticket.behind.ahead = ticket.ahead
        elif ticket.ahead is not None:
            self._last[state_key] = ticket.ahead
        else:
            del self._last[state_key]
