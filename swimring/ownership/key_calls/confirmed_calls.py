"""A call whose backend confirms its answer: no result, error or item leaves that another owner could contradict."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, TypeVar

from swimring.ownership.leases.states import FENCED
from swimring.ownership.open_key.working_state import detached

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.ownership.open_key.activation import Access, Activation

T = TypeVar("T")


class DeletedMeanwhile(Exception):
    """The key was deleted before the handler began, so the call has to look for it again."""


async def run_confirmed(
    key: Activation,
    start: Callable[[], Awaitable[T]],
    access: Access,
    turn: int,
    *,
    since: int,
    may_lag: bool,
    has_streams: bool,
) -> T:
    """Run the handler that ``start`` begins, commit the state that it leaves, and let the backend confirm the lease.

    ``since`` and ``may_lag`` are those of `StateBackend.confirm_answer`.

    Raises:
        StateUnavailable: the backend refuses the call, and the handler has not begun.
        DeletedMeanwhile: the handler has not begun.
        OwnershipLost: the lease was not confirmed.
    """
    confirm = partial(key.backend.confirm_answer, key.lease, since=since, may_lag=may_lag)

    async def conclude(encode: Callable[[], bytes]) -> None:
        # Other kinds of calls commit their changes themselves, or make none. A handler that has given its turn back
        # would commit half of the change of another one.
        is_writer = access == "turn" and (key.has_turn(turn) or not key.owned.one_at_a_time)
        if is_writer and key.log.has_state and key.log.confirm_state(encode()):
            await key.kept.wait_committed()
        key.end_turn(turn)  # the next call need not wait for the storage, and can share the statement of this one
        await confirm(is_use=key.is_in_use)

    key.backend.check_usable(key.state_key)
    if has_streams:  # items leave before the handler ends
        await confirm(is_use=False)  # the handler may follow the key
        if not key.may_begin(access):
            raise DeletedMeanwhile
    # A lease that a pause has left unconfirmed concludes as well: it can be open again before the answer leaves.
    try:
        value = await start()
    except Exception:
        if key.lease.state in FENCED:  # an error can show the state as well as a result
            await conclude(key.kept.good_state)
        raise
    if access == "turn":  # other kinds of calls have a copy already
        value = detached(value)
    if key.lease.state in FENCED:
        await conclude(lambda: key.kept.checked(key.log.reminders))
    return value
