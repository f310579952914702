"""The calls of a consumer that may come back to its key.

A call to a key that moves waits at the next owner until the key has closed here, and the key closes only when its
consumer has ended:

    this node     consumer of "a" --- calls "a", or calls "b", whose consumer calls "a" --->
    next owner                                                      waits until "a" has closed

Both would wait for the whole budget, and so would the key's appends. So a move ends a consumer that waits for its own
key, or has waited for `OTHER_KEY_WITHIN` for another key of its service. Any other consumer keeps its budget.

A call may also delete the key, through any number of other handlers. To recognize it, a round has a number like that of
a turn, which its calls carry among their turns, and which handlers pass on. No key's lock ever has that number.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import trio

from swimring._internal.clean_tasks import start_clean
from swimring.identity import key_bytes
from swimring.mux import MAX_TURNS
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.running_calls import STREAM_ENDS_WITHIN
from swimring.rpc import OutgoingCall, held_turns

OTHER_KEY_WITHIN: Final = 1.0
"""Seconds after which a call to another key of the service may be waiting for this key's move."""


class OwnCalls:
    """Those calls of one round."""

    __slots__ = ("_cancel", "_key", "_number", "_open")

    def __init__(self, key: Activation, cancel: Callable[[], None]) -> None:
        """``cancel`` ends the round."""
        self._key = key
        self._cancel = cancel
        self._number = key.table.next_turn()
        self._open: dict[OutgoingCall, float] = {}
        """Each with the time at which it began."""

    @property
    def have_led_here(self) -> bool:
        """Whether the current task handles one of them, directly or for other handlers that do."""
        return self._number in held_turns()

    def _is_to_own_key(self, call: OutgoingCall) -> bool:
        return call.key is not None and key_bytes(call.key) == self._key.state_key[1]

    def note(self, call: OutgoingCall) -> None:
        """Take any call that the consumer is about to make."""
        call.turns = (self._number, *call.turns)[-MAX_TURNS:]
        if call.ns == self._key.owned.service and call.key is not None:
            call.options = call.options._replace(watch=partial(self._watching, call))

    @contextmanager
    def _watching(self, call: OutgoingCall) -> Iterator[None]:
        self._open[call] = trio.current_time()
        if self._key.lease.end_cause is not None:
            self._limit(call)
        try:
            yield
        finally:
            del self._open[call]

    def begin_move(self) -> None:
        """Limit the calls that are under way."""
        for call in self._open:
            self._limit(call)

    def _limit(self, call: OutgoingCall) -> None:
        deadline = trio.current_time() + STREAM_ENDS_WITHIN
        if not self._is_to_own_key(call):
            deadline = max(deadline, self._open[call] + OTHER_KEY_WITHIN)
        table = self._key.table
        if not table.leases.is_stopped:
            start_clean(table.context.nursery, self._cancel_if_open, call, deadline, name="swimring consumer's call")

    async def _cancel_if_open(self, call: OutgoingCall, deadline: float) -> None:
        await trio.sleep_until(deadline)
        if call in self._open:
            self._cancel()
