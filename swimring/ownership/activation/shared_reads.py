"""Calls of an open key that take no turn: handlers and reminders that are registered with ``shared=True``.

Other handlers of a key run one at a time: each waits for its turn. A shared handler does not wait. It sees the state
that was the last committed one when it began, and never the object that other handlers change.

That allows two mistakes. If a shared handler changes what it sees, that change is lost. And a change that another
handler makes without a checkpoint is not committed, so shared handlers miss it. So do followers. `ReaderCheck` reports
both. That is costly, so it runs only in simulations and ``swimring dev``.

``log.committed`` has the bytes of the key's last committed state, and ``log.begun`` counts its writes.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

from swimring.errors import LocalProtocolError
from swimring.ownership.isolation.memento import is_immutable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from swimring.service import KeyState, OwnedKeys, RecordKeeper, Reminder

    from .activation import Activation

T = TypeVar("T")

_UNREAD: Final = object()

_log = logging.getLogger("swimring.ownership")


def open_reader(activation: Activation) -> KeyState[Any]:
    """Return the state of the key as a shared handler sees it that begins at this moment."""
    return activation.make_own(_Reader(activation, _view_of(activation)))


def _view_of(activation: Activation) -> _CommittedView:
    view: _CommittedView | None
    view = activation.view
    raw = activation.log.committed
    if view is None or view.raw is not raw:
        assert raw
        view = _CommittedView(activation.owned, raw)
        activation.keep_view(view)
    return view


class _CommittedView:
    """One committed state, which is decoded when a handler asks for it."""

    __slots__ = ("_is_immutable", "_owned", "_shared", "raw")

    def __init__(self, owned: OwnedKeys[Any], raw: bytes) -> None:
        self._owned = owned
        self.raw = raw
        self._shared: Any = _UNREAD
        self._is_immutable: bool | None = None

    def share(self) -> Any:
        """Return the same object to all handlers."""
        if self._shared is _UNREAD:
            self._shared = self._owned.form.load(self.raw)
        return self._shared

    def copy(self) -> Any:
        """Return an object through which the handler cannot change that of another."""
        if self._is_immutable:
            return self.share()
        state = self._owned.form.load(self.raw)
        if self._is_immutable is None:
            self._is_immutable = is_immutable(state)
        return state


class _Reader:
    """The object behind the `KeyState` (``own``) of one shared handler. It is a `StateKeeper` that refuses to write."""

    __slots__ = ("_activation", "_state", "_view")

    def __init__(self, activation: Activation, view: _CommittedView) -> None:
        self._activation = activation
        self._view = view
        self._state: Any = _UNREAD

    def get_state(self) -> Any:
        """Return a copy of the committed state."""
        if self._state is _UNREAD:
            self._state = self._view.copy()
        return self._state

    def view_state(self) -> Any:
        """Return the committed state: see `KeyState.view`."""
        return self._view.share()

    def get_call_id(self) -> None:
        """Return no id."""

    def open_records(self) -> tuple[RecordKeeper, bool]:
        """Return the records of the last checkpoint, and False because the handler may not edit them."""
        return self._activation.open_records()[0], False

    def is_kept(self) -> bool:
        """Return True, which means that all changes are committed: this handler sees only a committed state."""
        return True

    def count_checkpoints(self) -> int:
        """See `KeyState.checkpoints`."""
        return self._activation.count_checkpoints()

    def changes(self) -> AsyncIterator[Any]:
        """Iterate over the committed states. A turn that a caller of this handler has stays with the caller."""
        return self._activation.follow()

    async def wait_moving(self) -> None:
        """See `KeyState.wait_moving`."""
        await self._activation.wait_moving()

    async def run_reminder(self, name: str, handle: Callable[..., Awaitable[object]]) -> None:
        """Run the shared reminders ``name`` that are due. Each sees the last checkpoint before its own beginning."""

        async def read_anew(reminder: Reminder) -> None:
            self._view = _view_of(self._activation)
            self._state = _UNREAD
            await handle(reminder)

        if not self._activation.owned._is_shared(name):  # noqa: SLF001 - no program needs it
            self._refuse()
        await self._activation.run_shared_reminder(name, read_anew)

    def _refuse(self, *_arguments: object) -> NoReturn:
        raise LocalProtocolError("a handler with shared=True cannot write or take a turn: use another handler")

    set_state = checkpoint = delete = remind = forget_reminder = turn = _refuse


class _CheckedReader(_Reader):
    """Encodes each object that it gives its handler, to notice a change of it later."""

    __slots__ = ("_given",)

    def __init__(self, activation: Activation, view: _CommittedView) -> None:
        super().__init__(activation, view)
        self._given: dict[str, tuple[Any, bytes | None]] = {}

    def get_state(self) -> Any:
        """See `KeyState.state`."""
        return self._give("state", super().get_state())

    def view_state(self) -> Any:
        """See `KeyState.view`."""
        return self._give("view", super().view_state())

    def _give(self, name: str, state: Any) -> Any:
        if name not in self._given:
            self._given[name] = state, self._encoded(state)
        return state

    def _encoded(self, state: Any) -> bytes | None:
        with suppress(Exception):  # a change can make it invalid
            return self._activation.owned.form.snapshot(state)
        return None

    def find_changed(self) -> str | None:
        """Return the name of the attribute of `KeyState` whose object has changed, if any."""
        return next((name for name, (state, raw) in self._given.items() if self._encoded(state) != raw), None)


class ReaderCheck:
    """Logs the shared handlers of one node that change their state or miss a change, each once. It encodes a lot."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()
        self._with_stale_readers: set[OwnedKeys[Any]] = set()

    async def after_writer(self, activation: Activation, handling: Awaitable[T]) -> T:
        """Await a handler that has the turn of a key with followers, and look for a change that they miss."""
        turn = activation.current_turn
        writes = activation.log.begun
        value = await handling
        # The handler has written nothing, and still has the turn, so no other handler is in the middle of a change.
        if activation.log.begun == writes and activation.table.turns.is_current(activation, turn):
            self._look_for_unseen_change(activation)
        return value

    def _look_for_unseen_change(self, activation: Activation) -> None:
        """Log a change without a checkpoint. No handler may be running that could still make one."""
        owned = activation.owned
        if (
            owned.options.durable
            or owned in self._with_stale_readers
            or activation.log.is_pending
            or not activation.log.is_usable
        ):
            return
        if activation.kept.differs_from(activation.log.committed):
            self._with_stale_readers.add(owned)
            text = "key %r of %s has a change without a checkpoint, which handlers with shared=True and changes() do "
            text += "not see: give the handler that writes once=True, or let it await own.checkpoint(). Ignore this "
            text += "if the program deliberately makes checkpoints only now and then"
            _log.warning(text, activation.key, owned.service, extra={"event": "shared.stale"})

    async def run(self, activation: Activation, handle: Callable[[KeyState[Any]], Awaitable[T]], name: str) -> T:
        """Run the shared handler ``name``, and look at its state when it has ended in any way."""
        # This is the only call in the key, so no handler is about to make a checkpoint.
        if activation.calls == 1 and not activation.streams:
            self._look_for_unseen_change(activation)
        reader = _CheckedReader(activation, _view_of(activation))
        service = activation.owned.service
        try:
            return await handle(activation.make_own(reader))
        finally:
            if (service, name) not in self._logged and (changed := reader.find_changed()) is not None:
                self._logged.add((service, name))
                text = "own.%s of key %r was changed while %s:%s ran, which has shared=True. The change is not stored: "
                text += "make it in a handler without shared=True"
                _log.warning(text, changed, activation.key, service, name, extra={"event": "shared.changed"})
