"""The part of a running handler with ``once=True`` that the other calls of its key have to respect."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import trio

    from swimring.errors import Overloaded

    from .epochs import StateUser


class Transaction:
    """A handler with ``once=True``, while it runs. The subclass `Change` sets the fields, and runs the handler."""

    __slots__ = ("before", "refusal", "riders", "waiting")

    before: bytes
    """The state that an error of the handler restores."""
    refusal: Overloaded | None
    """Set if the change builds on earlier writes that the backend has refused. The handler's call then raises it."""
    riders: tuple[StateUser, ...]
    """The followers that have changed the state meanwhile, outside of a turn. An undo erases their changes too."""
    waiting: trio.lowlevel.ParkingLot | None
    """The writes of other calls, which wait for its end."""

    def add_rider(self, follower: StateUser) -> None:
        """Let an undo fail ``follower``. Its answer does not wait for that: this handler may be waiting for it."""
        if follower not in self.riders:
            self.riders += (follower,)

    def refuse(self, before: bytes, refusal: Overloaded) -> None:
        """Let the handler fail when it ends, and restore the state ``before`` the writes that were undone."""
        self.before = before
        self.refusal = refusal
