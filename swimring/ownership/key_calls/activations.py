"""Open keys that serve calls: the first call of a key opens it, and `IdleKeys` closes it.

No task waits on behalf of an open key. A closed key costs the memory of its copy.
"""

from __future__ import annotations

import itertools
import math
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import trio

from swimring.errors import NotOwner, Overloaded
from swimring.ownership.leases.states import State
from swimring.ownership.open_key.activation import Activation, KeyTable
from swimring.ownership.open_key.opening import Opening
from swimring.ownership.open_key.state_holders import Holder, HoldingReply
from swimring.ownership.open_key.turns import NO_TURN, TurnWatch
from swimring.rpc import hold_turns, refuse_unless_owner
from swimring.service import REMINDER_COMMAND, UNDECLARED, Reply
from swimring.state import delays_expiry, to_state_key

from .confirmed_calls import DeletedMeanwhile, run_confirmed
from .deadlocks import DeadlockDetector, first_turn
from .idle_keys import IdleKeys
from .once_calls import ReminderChange, run_once
from .repeated_calls import OnceCall
from .row_reads import NEEDS_LEASE, RowReserved, read_row
from .shared_reads import ReaderCheck, open_reader
from .turn_ages import TurnAges
from .warm_up import WarmUpHints

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable, Callable, Collection, Iterable

    from swimring.errors import CallError
    from swimring.identity import CallId, Key
    from swimring.ownership.leases.context import Context
    from swimring.ownership.leases.lease import StateBackend
    from swimring.ownership.leases.table import LeaseTable
    from swimring.ownership.open_key.activation import Access, EndBy
    from swimring.rpc import IncomingCall
    from swimring.service import ErrorTypes, KeyedStates, KeyState, OwnedKeys, SessionStream
    from swimring.state import Snapshot, StateCopy, StateKey

T = TypeVar("T")

MAX_CALLS: Final = 16_384
"""Calls of one key that wait or run; further ones are refused with `Overloaded`."""

WARM: Final = 30.0
"""Seconds since its last call for which a key counts as in use, so that its next owner opens it early."""

_MARGIN: Final = 0.001
"""Seconds by which a timer is late on purpose, so that it is not early by another clock."""
_MOVING: Final = State.MOVING


class UsedKeys:
    """The keys of one `own_keys` whose last use has to be reported to the nodes with their other copies."""

    def __init__(self) -> None:
        """Start empty."""
        self._keys: dict[StateKey, None] = {}
        self._added = trio.Event()
        self.begun: dict[StateKey, None] = {}
        """The open keys in which a call has begun since the last `Activations.take_running`."""

    def add(self, state_key: StateKey) -> None:
        """Add a key."""
        self._keys[state_key] = None
        self._added.set()

    def take(self) -> dict[StateKey, None]:
        """Remove and return all keys, in the order in which they were added first."""
        keys = self._keys
        self._keys = {}
        self._added = trio.Event()
        return keys

    async def wait_added(self) -> None:
        """Wait until there is a key."""
        await self._added.wait()


def _start(
    activation: Activation,
    handle: Callable[[KeyState[Any]], Awaitable[T]],
    access: Access,
    turn: int,
    call_id: CallId | None,
    errors: ErrorTypes,
    call: IncomingCall | None,
    check: ReaderCheck | None,
) -> Awaitable[T]:
    """Give a handler the state in the way that ``access`` asks for."""
    if access == "shared":
        if check is not None and call is not None:
            return check.run(activation, handle, call.cmd)
        return handle(open_reader(activation))
    if access != "turn":
        once = None if call_id is None else OnceCall(call_id, errors, call)
        return run_once(activation, once, handle, passed_turn=turn if access == "pure" else NO_TURN)
    kept = activation.kept
    if kept.may_be_invalid:
        kept.good_state()
    if kept.epoch.holders and turn != NO_TURN:
        kept.look_whether_saved()
    handling = handle(activation.own)
    if not (call and call.cmd.startswith(REMINDER_COMMAND)):  # a reminder gets a holder for each attempt
        handling = Holder(kept).run_in_steps(handling)
        if check is not None and kept.feed is not None and turn != NO_TURN:
            handling = check.after_writer(activation, handling)
    if activation.owned._starts:  # noqa: SLF001 - see `OwnedKeys._add_start`
        return activation.reminder_runs.starts.commit_after(handling)
    return handling


async def _wait_for_runs(
    activation: Activation, access: Access, turn: int, name: str, call: IncomingCall | None
) -> None:
    """Let an answer wait a moment for the runs that its key has just started."""
    # The call of a reminder would wait for itself: a key runs its reminders, and so its starts, one after the other.
    if activation.log.reminders and access != "shared" and not name.startswith(REMINDER_COMMAND):
        activation.end_turn(turn)
        deadline = min(trio.current_effective_deadline(), math.inf if call is None else call.deadline)
        await activation.reminder_runs.starts.wait_runs_exist(deadline)


async def _run_in_scope(run: Callable[..., Awaitable[T]]) -> T:
    """Give a call a cancel scope of its own, which ``run`` gets as the `EndBy` ``end_by``."""
    scope = trio.CancelScope()
    errors = []

    def end_by(deadline: float, error: CallError) -> None:
        errors.append(error)
        scope.deadline = min(scope.deadline, deadline)
        if deadline <= trio.current_time():
            scope.cancel()

    with scope:
        return await run(end_by=end_by)
    raise errors[-1]


class Activations(KeyTable):
    """The open keys of one node that serve calls."""

    def __init__(
        self,
        context: Context,
        leases: LeaseTable,
        backend_of: Callable[[OwnedKeys[Any]], StateBackend],
        *,
        states: dict[str, KeyedStates],
        crowding_keys: Callable[[], Iterable[StateKey]],
        rng: random.Random,
        memory: int,
    ) -> None:
        self.me = context.me
        self.context = context
        self.leases = leases
        self.turn_watch = TurnWatch(context.nursery)
        self.enter_service = lambda _service: None
        self._backend_of = backend_of
        self._states = states
        self.next_turn = itertools.count(first_turn(context.me, rng)).__next__
        self.deadlocks = DeadlockDetector(context, lambda: self._reminder_turns(crowding_keys()))
        self._check = ReaderCheck() if context.finds_mistakes else None
        self._warm_up = WarmUpHints(context)
        self._activations: dict[StateKey, Activation] = {}
        self.turn_ages: Final = TurnAges(self._activations.values(), context.now)
        self.idle: Final = IdleKeys(context, leases, memory=memory)
        self._used: dict[OwnedKeys[Any], UsedKeys] = {}

    def __len__(self) -> int:
        return len(self._activations)

    def snapshot(self) -> list[Activation]:
        """Return the keys that are open or are being opened."""
        return list(self._activations.values())

    def _reminder_turns(self, state_keys: Iterable[StateKey]) -> list[int]:
        """Return the turns that reminders have in these keys."""
        found = map(self._activations.get, state_keys)
        return [key.current_turn for key in found if key is not None and key.reminder_has_turn]

    def open_early(self, service: str, key: Key, *, last_owner: str | None) -> bool:
        """Begin to open a key before it is called, if this node owns it; return whether it has begun.

        ``last_owner`` has reported that it closed the key.

        Raises:
            ConfigError: ``key`` is not a valid key.
        """
        states = self._states.get(service)
        state_key = to_state_key(service, key)
        owned = None if states is None else states.find(key)
        if owned is None or state_key in self._activations or not self.leases.may_open(state_key):
            return False
        self._activate(owned, key, state_key, released_by=last_owner)
        return True

    async def run(  # noqa: C901 - the way of every call, in which a further method costs time
        self,
        owned: OwnedKeys[Any],
        key: Key,
        handle: Callable[[KeyState[Any]], Awaitable[T]],
        *,
        streams: Collection[SessionStream] = (),
        turns: tuple[int, ...] = (),
        idempotent: bool = False,
        access: Access = "turn",
        call_id: CallId | None = None,
        errors: ErrorTypes = UNDECLARED,
        confirmed: bool = True,
        name: str = "",
        end_by: EndBy | None = None,
        call: IncomingCall | None = None,
    ) -> T:
        """Open the key if necessary, and run a call in it. The surrounding scope bounds the wait.

        Args:
            owned: declares the state of the key.
            key: the key.
            handle: runs the handler.
            streams: the streams of the call.
            turns: the turns that cannot end before this call.
            idempotent: the call may only look up the key, so it runs even if there is no memory for a new one.
            access: how the call uses the key.
            call_id: the id of a call that takes effect once.
            errors: the declared errors of the handler, as which such a call gets a stored error.
            confirmed: whether a backend that confirms answers has to do so for this one.
            name: the name of the handler, for the log.
            end_by: cancels the call when its key is lost. Without it the call gets a cancel scope, which costs as much
                as all the rest of this method.
            call: the call, which may be sent to another owner, or refused for the load of its key.

        Raises:
            CallError: this node does not own the key, or too many calls wait for it; the handler did not begin.
            OwnershipLost: this node lost the key while the handler ran.
        """
        if end_by is None:
            run = partial(self.run, owned, key, handle, streams=streams, turns=turns, name=name, call=call)
            return await _run_in_scope(
                partial(run, idempotent=idempotent, access=access, call_id=call_id, errors=errors, confirmed=confirmed)
            )
        state_key = to_state_key(owned.service, key)
        needs_lease = False
        while True:
            activation = self._find(owned, key, state_key, call)
            if activation.has_lease and activation.lease.state is _MOVING:
                await activation.lease.wait_closed()  # the ring has given the key back before it was closed
                continue
            if activation.callers >= MAX_CALLS:
                raise Overloaded(f"{MAX_CALLS} calls of this key wait already", key=key, owner=self.me)
            activation.callers += 1
            since = activation.backend.count_call(state_key)
            turn = None
            is_read = False
            if activation.opening is not None:
                is_read = not (needs_lease or streams) and (access == "shared" or (idempotent and access == "turn"))
                activation.opening.note_call(is_read=is_read)
            if (deadlines := activation.backend.deadlines) is not None and call and call.deadline < math.inf:
                deadlines.add(end_by, state_key, call.deadline)
            try:
                if (turn := await activation.begin_turn(turns, access, name, call)) is not None:
                    hold_turns(turns if turn == NO_TURN else (*turns, turn))
                    if owned.limits.exist or not activation.lease.is_admitted:
                        self._begin_use(activation, idempotent=idempotent or access == "shared")
                    if activation.backend.confirms_answers:
                        start = partial(_start, activation, handle, access, turn, call_id, errors, call, self._check)
                        handling: Awaitable[T] = run_confirmed(
                            activation,
                            start,
                            access,
                            turn,
                            since=since,
                            may_lag=not confirmed,
                            has_streams=bool(streams),
                        )
                    else:
                        handling = _start(activation, handle, access, turn, call_id, errors, call, self._check)
                    result = await activation.run(handling, end_by, streams)
                    if owned._starts:  # noqa: SLF001 - see `OwnedKeys._add_start`
                        await _wait_for_runs(activation, access, turn, name, call)
                    return self._bind_streams(activation, result) if isinstance(result, Reply) else result
            except DeletedMeanwhile:
                continue
            except RowReserved as reserved:
                # The row may have been read before this call arrived, and have changed since.
                if is_read and reserved.number > since:
                    answer: Any = await read_row(owned, key, reserved.copy, handle)
                    if answer is not NEEDS_LEASE:
                        return cast("T", answer)
                    needs_lease = True
            finally:
                if deadlines is not None:
                    deadlines.discard(end_by)
                if turn:
                    activation.end_turn(turn)
                self._leave(activation)

    def _find(self, owned: OwnedKeys[Any], key: Key, state_key: StateKey, call: IncomingCall | None) -> Activation:
        """Return the activation of a key, which is opened if necessary.

        Raises:
            CallError: this node does not own the key, or is leaving.
        """
        activation = self._activations.get(state_key)
        rings = self.context.rings.snapshot.sequence
        if activation is None or activation.owned_in != rings or self.leases.is_closed:
            is_owner = self.context.is_owner(state_key)
            if not is_owner and call is not None:
                refuse_unless_owner(self.context.rings, self.me, call)
            self.leases.check_open(key)
            if not is_owner:
                raise NotOwner(f"{self.me} does not own this key", key=key, owner=self.me)
        activation = self._activate(owned, key, state_key)
        activation.owned_in = rings
        return activation

    def _bind_streams(self, activation: Activation, result: Any) -> Any:
        """Make the streams of a `Reply` run in the activation."""
        if not result.sources:
            return result
        run = partial(self._run_stream, activation, result)
        return Reply(result.value, result.sources, run_stream=run)

    async def _run_stream(
        self, activation: Activation, reply: Reply[Any], stream: SessionStream, fill: Callable[[], Awaitable[object]]
    ) -> None:
        """Keep the key open while the stream runs, but let other calls take their turns: see `RunStream`."""
        activation.streams += 1
        self._begin_use(activation, idempotent=True)
        try:
            if isinstance(reply, HoldingReply):  # that of a shared handler is not: it cannot change the state
                fill = partial(reply.holder.run_stream, fill)
            await _run_in_scope(lambda end_by: activation.run(fill(), end_by, (stream,)))
        finally:
            activation.streams -= 1
            self._end_use(activation)
            self._mark_idle(activation)

    def _activate(
        self, owned: OwnedKeys[Any], key: Key, state_key: StateKey, *, released_by: str | None = None
    ) -> Activation:
        activation = self._activations.get(state_key)
        if activation is not None and owned.limits.forget_after != math.inf and self._has_ended(activation):
            activation.finish()
        if activation is None or (activation.has_lease and activation.lease.is_closed):
            if state_key in self._activations:
                self.idle.remove(self._activations[state_key])
            activation = self._activations[state_key] = Activation(self, self._backend_of(owned), owned, key, state_key)
            self.idle.add(activation)
            self.context.nursery.start_soon(self._open, activation, released_by)
        elif activation.opening is None and not activation.log.has_state:
            activation.opening = Opening()  # the key was opened ahead of its first call, or deleted
            self.context.nursery.start_soon(self._open, activation, None)
        return activation

    async def _open(self, activation: Activation, released_by: str | None) -> None:
        """Acquire the key and load its state. The state of a new key is made when a call waits for it."""
        lease = activation.lease if activation.has_lease else None
        try:
            if lease is None:
                assert activation.opening is not None
                options = activation.owned.options
                is_for_reads = activation.opening.is_for_reads
                lease = self.leases.resume(activation.state_key, options, activation.backend)
                lease = lease or await self.leases.wait_open_while_owner(
                    activation.state_key,
                    options,
                    activation.backend,
                    released_by=released_by,
                    is_for_reads=is_for_reads,
                )
                if lease is not None:
                    activation.open(lease)
            if lease is not None:
                await activation.load()
                self._mark_idle(activation)
        except Exception as error:  # noqa: BLE001 - every waiting call raises it
            activation.failure = error, error.__traceback__
        finally:
            activation.end_opening()
        if lease is None or activation.failure is not None:
            if lease is not None:
                self.leases.finish(lease)
            self.forget(activation)

    async def transact(
        self, key: Activation, handle: Callable[..., Awaitable[object]], call_id: str, is_set: Callable[[], bool]
    ) -> Snapshot | None:
        """See `KeyTable.transact`."""
        return await ReminderChange(key, call_id, is_set).run(handle)

    async def wait_holding(self, key: Activation, held: tuple[int, ...], wait: Callable[[], Awaitable[T]]) -> T:
        """See `KeyTable.wait_holding`."""
        return await self.deadlocks.wait(key, held, wait)

    def forget(self, activation: Activation) -> None:
        """Remove an activation that is closed."""
        if activation.was_reassigned and self._is_warm(activation):
            self._warm_up.send(activation.state_key, activation.key, is_idle=not activation.is_running)
        if self._activations.get(activation.state_key) is activation:
            del self._activations[activation.state_key]
            if activation.owned in self._used:
                self._used[activation.owned].begun.pop(activation.state_key, None)
            self.idle.remove(activation)
        self._record_use(activation)
        activation.backend.forget_calls(activation.state_key)

    # ------------------------------------------------------------------------------------------------- use of the keys

    def used_keys(self, owned: OwnedKeys[Any]) -> UsedKeys:
        """Return the keys of ``owned`` whose use has to be reported."""
        if owned not in self._used:
            self._used[owned] = UsedKeys()
        return self._used[owned]

    def take_running(self, owned: OwnedKeys[Any]) -> list[StateKey]:
        """Return the keys of ``owned`` that are still in use by calls that have begun since this was asked last."""
        begun = self.used_keys(owned).begun
        running = [key for key in begun if (one := self._activations.get(key)) is not None and one.is_in_use]
        begun.clear()
        return running

    def _begin_use(self, activation: Activation, *, idempotent: bool) -> None:
        """Admit a call of an open key, and have the use reported if other nodes would be half a grace period behind.

        Raises:
            StateMemoryFull: there is no memory for a new key, and the call is not ``idempotent``.
        """
        limits = activation.owned.limits
        lease = activation.lease
        if not idempotent:
            lease.backend.admit(lease)
        if limits.forget_after != math.inf:
            used = self.used_keys(activation.owned)
            known = lease.backend.last_recorded_use(lease)
            used.begun[activation.state_key] = None
            if known is not None and self.context.boot_time() >= known + limits.grace / 2:
                used.add(activation.state_key)

    def record_use(self, state_key: StateKey) -> bool:
        """Record the last use of a key in its copy; return whether it is in use."""
        activation = self._activations.get(state_key)
        if activation is None:
            return False  # the use was recorded when the key was closed
        self._record_use(activation)
        return activation.is_in_use

    def _end_use(self, activation: Activation) -> None:
        if activation.owned.limits.exist and not activation.is_in_use:
            activation.used_at = self.context.boot_time()
            if activation.backend.confirms_answers:  # a call that was cancelled has no answer that records its use
                self._record_use(activation)

    def _record_use(self, activation: Activation) -> None:
        if activation.owned.limits.exist and activation.has_lease:
            used_at = self.context.boot_time() if activation.is_in_use else activation.used_at
            activation.backend.record_use(activation.lease, used_at)

    def _has_ended(self, activation: Activation) -> bool:
        """Return whether an open key was not used for so long that the next call begins with a new state."""
        is_unused = activation.is_open and activation.log.has_state and not activation.is_in_use
        if is_unused and delays_expiry(activation.log.reminders):
            return False
        return is_unused and self.context.boot_time() >= activation.used_at + activation.owned.limits.forget_after

    async def end_followed(self, activation: Activation) -> None:
        """Close a key under its followers when it ends, so that they do not wait until its copy is dropped.

        They call again, and the key opens anew. That must not be before an opening ignores the copy.
        """
        lease = activation.lease
        limits = activation.owned.limits
        while activation.followers and not lease.is_closed:
            left = activation.used_at + limits.ignore_after - self.context.boot_time()
            if left < 0 and activation.log.exists and self._has_ended(activation):
                self.leases.finish(lease)
            else:
                with trio.move_on_after(left + _MARGIN if left >= 0 else limits.grace):
                    await lease.wait_closed()
        activation.followers = activation.followers or None

    def close_unused(self, copy: StateCopy) -> float | None:
        """Close a key without a hand-off, because its copy is about to be dropped, unless it was used since.

        Then return the time of its last use.
        """
        lease = self.leases.get(copy.state_key)
        if lease is None or (lease.is_held and lease.fence != copy.fence):
            return None  # the key was opened anew, without this copy
        activation = self._activations.get(copy.state_key)
        if activation is None or lease.holder is not activation or activation.is_in_use:
            return self.context.boot_time()
        if activation.used_at > copy.used_at:
            return activation.used_at
        self.leases.finish(lease)
        return None

    # ---------------------------------------------------------------------------------------------------------- idling

    def _is_warm(self, activation: Activation) -> bool:
        return activation.callers > 0 or activation.is_in_use or trio.current_time() < activation.idle_since + WARM

    def _leave(self, activation: Activation) -> None:
        activation.callers -= 1
        if activation.owned.limits.exist:
            handler = trio.lowlevel.current_task()
            if activation.followers and handler in activation.followers:
                activation.followers.discard(handler)
            else:
                self._end_use(activation)
        self._mark_idle(activation)

    def _mark_idle(self, activation: Activation) -> None:
        if activation.callers or not activation.has_lease:
            return
        if self._activations.get(activation.state_key) is activation:
            self.idle.mark(activation)
