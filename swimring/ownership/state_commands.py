"""The commands by which an operator reads, writes and deletes the state of any key: see `swimring state`.

They work on the encoded state, under a lease of their own. So no code of the application runs, reading is no use of the
key, and a state that its type refuses can still be shown and deleted. Any node takes a command and passes it to the
owner of the key.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import trio

from swimring.errors import ConnectionLost, Draining, InvalidRequest, LocalProtocolError, NotOwner, Unreachable
from swimring.service import Request  # noqa: TC001 - annotations of handlers are evaluated
from swimring.state import NO_STATE, read_reminders, read_state_key, size_of_reminders

from .lease import check_size
from .peer_client import FIRST_PAUSE, MAX_PAUSE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

    from swimring.service import KeyedStates, OwnedKeys
    from swimring.state import Reminders, StateCopy, StateKey

    from .context import Context
    from .lease import Lease, StateBackend
    from .lease_table import LeaseTable

_MOVES: Final = (NotOwner, Draining, Unreachable, ConnectionLost)
"""Errors after which the key may have another owner."""


class _Command:
    """The holder of the lease of a command, which ends by itself: see `LeaseHolder`."""

    is_running: Final = True
    is_in_use: Final = False

    def end_soon(self) -> bool:
        return False

    def ended(self) -> None:
        pass


class StateCommands:
    """Answers ``read_state`` and ``write_state``. Their reminders are due at seconds since 1970."""

    def __init__(
        self,
        context: Context,
        leases: LeaseTable,
        backend_of: Callable[[OwnedKeys[Any]], StateBackend],
        states: Mapping[str, KeyedStates],
    ) -> None:
        self._context = context
        self._leases = leases
        self._backend_of = backend_of
        self._states = states

    async def read_state(self, request: Request, service: str, of: bytes, *, here: bool = False) -> Any:
        """Return the state and the reminders of the last checkpoint of a key; null if it has none."""
        state_key = read_state_key(service, of)
        return await self._at_owner(request, state_key, lambda: self._read(state_key), here=here)

    async def write_state(
        self,
        request: Request,
        service: str,
        of: bytes,
        *,
        state: bytes,
        reminders: list[Any],
        replace: bool,
        here: bool = False,
    ) -> Any:
        """Give a key a state, or delete it with an empty one. Return whether it had one, which needs ``replace``.

        A state that the service has made by itself at its start gives way without ``replace``, and does not count.
        """
        state_key, due = read_state_key(service, of), read_reminders(reminders, now=self._boot_time_of_1970())
        return await self._at_owner(
            request, state_key, lambda: self._write(state_key, state, due, replace=replace), here=here
        )

    async def _at_owner(
        self, request: Request, state_key: StateKey, run: Callable[[], Awaitable[Any]], *, here: bool
    ) -> Any:
        """Run a command if this node owns the key, or else have the owner run it, until the deadline of the call."""
        if here:
            return await run()
        fields = {name: value for name, value in request.message.items() if name not in {"ns", "cmd"}}
        pause = FIRST_PAUSE
        while True:
            if not self._context.rings.offering(state_key[0]):
                raise InvalidRequest(f"no member offers service {state_key[0]!r}")
            self._leases.check_open(state_key[1])
            owner = self._context.rings.place(*state_key)[0]
            try:
                if owner is None or owner.name == self._context.me:
                    return await run()
                return await self._context.peers.request(owner.name, request.message["cmd"], {**fields, "here": True})
            except _MOVES:
                await self._context.peers.wait_retry(pause)
                pause = min(2 * pause, MAX_PAUSE)

    async def _read(self, state_key: StateKey) -> list[Any] | None:
        copy = await self._find(state_key)
        if copy is None or copy.is_deleted:
            return None
        return [copy.state, [one.to_wire(now=self._boot_time_of_1970()) for one in copy.reminders]]

    async def _find(self, state_key: StateKey) -> StateCopy | None:
        """Return the newest copy of a key, without disturbing the calls that run in it."""
        owned = self._declaration_of(state_key)
        while (lease := await self._wait_claimed(state_key)) is not None:
            if not isinstance(lease.holder, _Command):
                return await lease.backend.read(lease)
            await lease.wait_closed()
        if owned is None:  # a key of `Node.own`
            return self._context.store.get(state_key)
        async with self._open(state_key, owned) as lease:
            return lease.restored

    async def _write(self, state_key: StateKey, state: bytes, reminders: Reminders, *, replace: bool) -> bool:
        owned = self._declaration_of(state_key)
        if owned is None:
            raise InvalidRequest(f"service {state_key[0]!r} has no own_keys for this key", key=state_key[1])
        if state != NO_STATE:
            _check_fits(owned, state, reminders)

        def exists(copy: StateCopy | None) -> bool:
            if copy is None or copy.is_deleted:
                return False
            return replace or not _is_placeholder(owned, copy.state)

        if not replace and exists(await self._find(state_key)):
            return True
        # Running calls get their budget, as when the key moves. Later ones wait, and then find the new state.
        while (other := await self._wait_claimed(state_key)) is not None:
            if not isinstance(other.holder, _Command):
                self._leases.release(other)
            await other.wait_closed()
        async with self._open(state_key, owned) as lease:
            found = lease.restored
            existed = exists(found)
            if replace if existed else state != NO_STATE:
                # The answers stay, so that a call that is repeated still takes effect once.
                await lease.backend.commit(lease, lambda: (state, b"" if found is None else found.answers, reminders))
            return existed

    async def _wait_claimed(self, state_key: StateKey) -> Lease | None:
        """Return the valid lease of a key that this node owns; None if it has none.

        Raises:
            NotOwner: the ring names another node.
        """
        while self._context.is_owner(state_key):
            lease = self._leases.get(state_key)
            if lease is None or (lease.holder is not None and await self._leases.wait_confirmed(lease)):
                return lease
            with trio.move_on_after(FIRST_PAUSE):  # a claim has no event for its success
                await lease.wait_closed()
        raise self._not_owner(state_key)

    @asynccontextmanager
    async def _open(self, state_key: StateKey, owned: OwnedKeys[Any]) -> AsyncIterator[Lease]:
        lease = await self._leases.wait_open_while_owner(state_key, owned.options, self._backend_of(owned))
        if lease is None:
            raise self._not_owner(state_key)
        lease.holder = _Command()
        try:
            yield lease
        finally:
            self._leases.finish(lease)

    def _declaration_of(self, state_key: StateKey) -> OwnedKeys[Any] | None:
        states = self._states.get(state_key[0])
        return None if states is None else states.find(state_key[1])

    def _not_owner(self, state_key: StateKey) -> NotOwner:
        return NotOwner(f"{self._context.me} does not own this key", key=state_key[1], owner=self._context.me)

    def _boot_time_of_1970(self) -> float:
        return self._context.boot_time() - self._context.wall_ms() / 1000


def _is_placeholder(owned: OwnedKeys[Any], state: bytes) -> bool:
    try:
        return owned.is_placeholder is not None and owned.is_placeholder(owned.load(state)[0])
    except LocalProtocolError:  # its type refuses it
        return False


def _check_fits(owned: OwnedKeys[Any], state: bytes, reminders: Reminders) -> None:
    """Refuse a state with which the key could not be opened.

    Raises:
        InvalidRequest: it does not fit the type, or is too large.
    """
    try:
        check_size(state + bytes(size_of_reminders(reminders)))
        owned.load(state)
    except LocalProtocolError as error:
        raise InvalidRequest(str(error)) from error
