"""Makes the state of a key that has none, with the ``initial`` of its ``own_keys``.

A load runs once for all calls that wait, with the turn of the key. It is cancelled if its callers give up, if it takes
too long, or if the key moves.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from swimring.errors import Overloaded, OwnershipLost, failure_in
from swimring.ownership.turns.turns import NO_TURN

from .opening import Loaded

if TYPE_CHECKING:
    from .activation import Activation
    from .opening import Opening

_NO_ANSWERS: Final = b""
_NO_REMINDERS: Final = ()


class FirstState:
    """Makes the first state of one key.

    If ``initial`` blocks the event loop, the report of that stall reads `service` and `key` from the frame of `make`.
    """

    def __init__(self, activation: Activation, opening: Opening) -> None:
        self._activation = activation
        self._opening = opening
        self.service: Final = activation.owned.service
        self.key: Final = activation.key

    @property
    def _is_needed(self) -> bool:
        return not self._activation.log.has_state and bool(self._opening.waiting)

    async def make(self) -> None:
        """Make the state for the calls that wait. There is none if they have left, or if the key moves.

        Raises:
            Exception: the function of the application raised it.
        """
        # A load is cancelled when the calls that it began for have left. It begins anew for calls that arrived since,
        # unless the key has moved meanwhile: those calls go to the next owner, which loads the state itself.
        while self._is_needed and await self._activation.wait_open():
            await self._make_in_turn()
        self._store_for_cache()

    async def _make_in_turn(self) -> None:
        activation = self._activation
        # After a deletion, a handler may still have the turn.
        turn = await activation.table.turns.take(activation, "initial", waits_for_pipelined=False, is_call=False)
        if turn == NO_TURN:  # the key moves
            return
        try:
            if not self._is_needed:  # that handler has written again, or the callers have left
                return
            loaded = await self._run_initial(turn)
            # A handler that goes on after the deletion may have written a state meanwhile, which has to stay.
            if loaded is not None and not activation.log.has_state:
                activation.kept.set_first_state(loaded.state)
        except BaseException as error:  # noqa: BLE001 - what the application raises is the failure of the calls that wait
            failure, cancellation = failure_in(error, trio.Cancelled)
            raise (cancellation or failure or error) from error.__cause__
        finally:
            activation.table.turns.end(activation, turn)
            activation.close_if_drained()

    async def _run_initial(self, turn: int) -> Loaded | None:
        made = self._activation.call_initial()
        if isinstance(made, Awaitable):
            return await self._opening.run_load(made, turn=turn, service=self.service, key=self.key)
        return Loaded(made)

    def _store_for_cache(self) -> None:
        """Store the loaded state of a key with ``evict``. Else it would count as no memory, and end with its lease."""
        activation = self._activation
        is_cache = activation.owned.limits.evict
        has_no_copy = activation.lease.is_blank  # the claim has found none, and no commit has made one
        if is_cache and activation.log.is_usable and has_no_copy and not activation.kept.is_missing:
            with suppress(Overloaded, OwnershipLost):  # the next opening loads it again
                state = activation.kept.encode_or_reject()
                activation.backend.hand_off(activation.lease, (state, _NO_ANSWERS, _NO_REMINDERS))
