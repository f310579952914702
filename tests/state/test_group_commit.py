"""The invariants of `WriteLog` hold for every order of a few events.

The state of the model is an account that lists its deposits, one letter each: lower case for calls with ``once=True``,
upper case for other handlers. The letter R says that the key has a reminder. Each start has the letter of the change
that was made with it. So each commit shows what is in it.

The model imitates the driver and the admission of calls. Only the simulations can find faults in the real ones.
"""

from __future__ import annotations

import pickle  # noqa: TID251 - only to tell whether two models are the same; nothing is unpickled
from collections import Counter
from hashlib import blake2b
from types import SimpleNamespace
from typing import TYPE_CHECKING, NamedTuple

import pytest

from swimring.identity import Fence
from swimring.state import (
    NEVER_WRITTEN,
    NO_STATE,
    CopyFlag,
    KindsByName,
    Pending,
    Point,
    RecordLog,
    StateCopy,
    WriteLog,
    read_place,
)
from tests.support.suite.tiers import all_but_first

if TYPE_CHECKING:
    from collections.abc import Sequence

pytestmark = pytest.mark.slow


class Item(NamedTuple):
    """Stands for a stored reminder."""

    name: str
    letter: int = 0


FIRST, REMINDER = b".", Item("reminder")


def letters_of(reminders: tuple[Item, ...]) -> set[int]:
    """Return the letters of the starts among ``reminders``."""
    return {one.letter for one in reminders if one.letter}


class Setting(NamedTuple):
    found: bytes
    has_turns: bool
    has_records: bool = False
    has_answer: bool = False
    """Whether the found copy has the answer of deposit a, which may be on one replica only."""


SETTINGS = [
    Setting(NO_STATE, has_turns=True),
    Setting(b".M", has_turns=False),
    Setting(b".MR", has_turns=True),
    Setting(NO_STATE, has_turns=False, has_records=True),
    Setting(b".aR", has_turns=False, has_answer=True),
]
DEPTHS = [6, 6, 5, 5, 5]
"""For each setting, the events of its longest orders."""


class Waiter(NamedTuple):
    number: int
    shows: bytes = b""
    """The state on which its answer rests."""
    call: int | None = None
    has_turn: bool = True


class Broken(AssertionError):
    """An invariant does not hold."""


def require(condition: object, rule: str) -> None:
    if not condition:
        raise Broken(rule)


KINDS = KindsByName()
KINDS.add_start("start")


class Key:
    """Drives a log as `OpenState` and its callers do. Each public method but `events` and `check_end` is an event."""

    def __init__(self, setting: Setting) -> None:
        self.setting, self.counter = setting, SimpleNamespace(sequence=0)
        found = self._copy(setting.found, (REMINDER,) if b"R" in setting.found else ()) if setting.found else None
        self.log, self.working = WriteLog(self.counter, found, setting.found, KINDS), setting.found
        self.records = RecordLog(Point(b"", {}, 0), new_life=self._new_life)
        self.origin = self.records.last
        if setting.has_records:
            self.log.use_records(self.records)
        self.letters, self.last_call = 0, ord("a") if setting.has_answer else None
        self.answers: dict[int, bytes | None] = {ord("a"): b""} if setting.has_answer else {}
        """By call, the state that a closing has paid out; empty for a deposit, None for a call without a change."""
        self.numbers: dict[int, int] = {}
        """By call that may be undone, the number of its write."""
        self.deleted: set[int] = set()
        """The letters that a deletion has seen, or that a reminder has taken out of the state."""
        self.starts: set[int] = set()
        self.started: set[int] = set()
        """The letters of all starts, and of those that have made their runs."""
        self.waiters: list[Waiter] = []
        self.change: tuple[int, bytes, bool] | None = None
        """The call whose handler runs in its turn, the state before it, and whether it was refused."""
        self.is_waiting = self.is_reminding = False
        """Whether a handler without a turn waits, and whether that of a reminder does."""
        self.in_flight: tuple[StateCopy, dict[int, bytes | None], Point] | None = None
        self.stored = (setting.found, {})
        """The state and the answers of the last acknowledged commit."""
        self.may_hold = {setting.found}
        """The states that a crash could leave."""

    def _new_life(self) -> bytes:
        return b"%d" % self.letters

    def events(self) -> list[str]:
        """Return the events that can come next."""
        log = self.log
        backend = ["acknowledge", "refuse", "cancel"] if self.in_flight else ["take"] if self.waiters else []
        if self.change is not None:
            return ["end_deposit", *backend]
        once = ["deposit", "close", "fail", "fail_late", *(["repeat"] if self.last_call else [])]
        plain = ["change_only", "checkpoint", "delete", "start"]
        if log.staged:
            plain += ["end_starter", "go_back"] if log.is_usable else ["end_starter"]
        if log.copy is not None and letters_of(log.copy.reminders) & letters_of(log.reminders):
            plain.append("end_start")
        if REMINDER in log.reminders and not self.is_reminding:
            plain += ["once_reminder", "closing_reminder"]
        if self.setting.has_turns:
            is_taken = any(one.has_turn for one in self.waiters)
            return backend if is_taken else [*once, "begin_deposit", *([] if self.waiters else plain), *backend]
        waits = ["resume", "resume_unchanged"] if self.is_waiting else ["begin_waiting"]
        if self.is_reminding or REMINDER in log.reminders:
            waits.append("end_reminder" if self.is_reminding else "begin_reminder")
        return [*once, *plain, *waits, *backend]

    # ----------------------------------------------------------------------------------------------------------- calls

    def _enter(self) -> bool:
        """Let a call begin as `admit` does, or let it wait for the last write."""
        log = self.log
        if not log.has_state:
            log.begin_with(FIRST)
            self.working = FIRST
            self.records.undo()
        has_to_wait = log.pending == Pending.DELETION
        if has_to_wait:
            self.waiters.append(Waiter(log.begun))
        return not has_to_wait

    def _letter(self, first: str) -> int:
        self.letters += 1
        return ord(first) + self.letters

    def _add(self, letter: int) -> None:
        self.working += bytes([letter])
        if self.setting.has_records:
            self.records.edit("deposits", letter, b"x")

    def _wait(self, shows: bytes, call: int | None = None) -> None:
        """Let a call with ``pure=True`` wait, which passes its turn on unless the key is being deleted."""
        self.waiters.append(Waiter(self.log.begun, shows, call, self.log.pending == Pending.DELETION))

    def deposit(self, call: int | None = None) -> None:
        self.begin_deposit(call)
        if self.change is not None:
            self.end_deposit()

    def begin_deposit(self, call: int | None = None) -> None:
        if self._enter():
            call = self.last_call = call or self._letter("a")
            self.change = call, self.working, False
            self._add(call)

    def end_deposit(self) -> None:
        (call, before, is_refused), self.change = self.change, None
        if is_refused:
            self.working = before
        else:
            self.log.write_once(call, before, (self.working, self.log.reminders))
            self.answers[call], self.numbers[call] = b"", self.log.begun
            self._wait(self.working, call)

    def close(self) -> None:
        """Pay all deposits out and delete the key, in a call with ``once=True``."""
        if self._enter():
            call = self._letter("a")
            self.deleted |= set(self.working)
            self.log.write_once(call, self.working, (NO_STATE, self.log.outlasting_deletion(self.log.reminders)))
            self.answers[call], self.numbers[call] = self.working, self.log.begun
            self._wait(self.working, call)

    def begin_waiting(self) -> None:
        """Begin a handler without a turn, which waits before it does anything."""
        self.is_waiting = self._enter()

    def resume(self) -> None:
        """Let that handler make a deposit with ``once=True``. On a deleted state its attempt fails."""
        self.is_waiting = False
        if self.log.is_usable:
            call = self.last_call = self._letter("a")
            self.change = call, self.working, False
            self._add(call)
            self.end_deposit()

    def resume_unchanged(self) -> None:
        """Let that handler return without a change."""
        self.is_waiting, call = False, self._letter("a")
        if is_usable := self.log.is_usable:
            self.log.write_once(call, self.working, (self.working, self.log.reminders))
            self.numbers[call] = self.log.begun
        else:
            self.log.write_answers()
        self.answers[call] = None
        self._wait(self.working if is_usable else b"", call)

    def fail(self) -> None:
        if self._enter():
            self._answer_or_wait(self.working, None, is_pending=self.log.write_if_changed(self.working))

    def fail_late(self) -> None:
        """Fail in a repeated attempt, whose error is stored."""
        if self._enter():
            call = self.last_call = self._letter("a")
            self.log.write_if_changed(self.working)
            self.log.write_answers()
            self.answers[call] = None
            self._wait(self.working, call)

    def repeat(self) -> None:
        if (call := self.last_call) not in self.answers:
            self.deposit(call)
        elif self._enter():
            self._answer_or_wait(b"", call, is_pending=self.log.confirm_repetition(is_error=self.answers[call] is None))

    def _answer_or_wait(self, shows: bytes, call: int | None, *, is_pending: bool) -> None:
        if is_pending:
            self._wait(shows, call)
        else:
            self._check_answer(Waiter(0, shows, call))

    def change_only(self) -> None:
        if self._enter():
            self._add(self._letter("A"))

    def checkpoint(self) -> None:
        if self._enter():
            self._add(self._letter("A"))
            self.log.write(self.working)
            self.waiters.append(Waiter(self.log.begun, self.working))

    def delete(self) -> None:
        if self._enter():
            self.deleted |= set(self.working)
            self.log.delete()
            self.waiters.append(Waiter(self.log.begun))

    # -------------------------------------------------------------------------------------------- reminders and starts

    def begin_reminder(self) -> None:
        self.is_reminding = self._enter()

    def end_reminder(self, *, deletes: bool = False) -> None:
        self.is_reminding = False
        if self.log.is_usable:
            self.deleted |= set(self.working if deletes else b"R")
            self.working = self.working.replace(b"R", b"")
            self.log.set_reminders(self.log.outlasting_deletion(self.log.reminders))
            self.log.write(NO_STATE if deletes else self.working)
            self.waiters.append(Waiter(self.log.begun))

    def once_reminder(self) -> None:
        if self._enter():
            self._add(self._letter("A"))
            self.end_reminder()

    def closing_reminder(self) -> None:
        """Delete the key in a reminder with ``once=True``."""
        if self._enter():
            self.end_reminder(deletes=True)

    def start(self) -> None:
        """Change the state and start a run. A handler that is waiting does so even after a deletion."""
        is_late = self.is_waiting and not self.log.is_usable
        if is_late or self._enter():
            self.starts.add(letter := self._letter("A"))
            self.log.stage(Item("start", letter))
            if is_late:
                self.deleted.add(letter)
            else:
                self._add(letter)

    def end_starter(self) -> None:
        """End a handler whose start is in no write yet."""
        if self.log.is_usable:
            self.log.write(self.working)
        else:
            self.log.delete()
        self.waiters.append(Waiter(self.log.begun))

    def go_back(self) -> None:
        """Go back to the last write, as from a state that cannot be stored."""
        self.starts -= letters_of(self.log.staged)
        self.working = self.log.last or self.log.committed
        self.records.undo()
        self.log.drop_staged()

    def end_start(self) -> None:
        """Note that a start has made its run."""
        log = self.log
        was_deleted = log.copy.is_deleted and log.pending != Pending.STATE
        if self._enter():
            self.started.add(letter := min(letters_of(log.reminders)))
            log.set_reminders(tuple(one for one in log.reminders if one.letter != letter))
            require(log.write_reminders(), "the end of a start is not written")
            require(not was_deleted or log.pending != Pending.STATE, "a start brings a deleted key back")
            self.waiters.append(Waiter(log.begun))

    # ----------------------------------------------------------------------------------------------------- the backend

    def _copy(self, state: bytes, reminders: tuple, *, is_write: bool = True) -> StateCopy:
        self.counter.sequence += 1
        flags, written = CopyFlag(0) if state else CopyFlag.DELETED, None if is_write else NEVER_WRITTEN
        return StateCopy(
            state_key=("bank", b"k"), fence=Fence(7, "a"), sequence=self.counter.sequence, replicas=1, state=state,
            flags=flags, reminders=reminders, written=written,
        )  # fmt: skip

    def take(self) -> None:
        state, is_write = self.log.begin_commit()
        self.counter.sequence = max(self.counter.sequence, self.log.begun - 1)
        self._check_commit(state)
        is_write = is_write or (self.log.copy is not None and self.log.copy.written is None)
        copy = self._copy(state, self.log.reminders, is_write=is_write)
        self.in_flight = copy, dict(self.answers), self.records.written
        self.may_hold.add(state)

    def acknowledge(self) -> None:
        copy, answers, point = self.in_flight
        self.records.acknowledge(point)
        self.stored, self.may_hold = (copy.state, answers), {copy.state}
        for waiter in self._end_commit(self.log.acknowledge(copy)):
            self._check_answer(waiter)

    def refuse(self) -> None:
        before = self.working if self.change is None else self.change[1]
        refusal = self.log.refuse(lambda: before)
        require(not self.stored[1].keys() & refusal.calls, "an undo has taken back a call that was acknowledged")
        if refusal.is_undone:
            undone = sorted(self.numbers[call] for call in refusal.calls)
            is_whole = undone == [*range(self.log.begun + 1 - len(undone), self.log.begun + 1)]
            require(is_whole, "an undo has taken back another handler's write")
        for call in refusal.calls:
            del self.answers[call]
        self._end_commit(refusal.through)
        if refusal.is_undone:
            lost = bytes(set(before) - set(self.log.last))
            require(lost == lost.lower(), "an undo has taken back the change of another handler")
            require(not self.waiters, "a call that has seen an undone state still waits")
            if self.change is None:
                self.working = self.log.last
            else:
                self.change = self.change[0], self.log.last, True

    def cancel(self) -> None:
        """Let the caller of the leader leave."""
        del self.waiters[0]
        self._end_commit(0)

    def _end_commit(self, through: int) -> list[Waiter]:
        ended = [one for one in self.waiters if one.number <= through]
        self.in_flight, self.waiters = None, self.waiters[len(ended) :]
        require(self.log.is_pending or not self.waiters, "a call waits for nothing")
        if not self.waiters:
            self.log.abandon()
        return ended

    # ------------------------------------------------------------------------------------------------------ invariants

    def _check_answer(self, waiter: Waiter) -> None:
        state, answers = self.stored
        require(set(waiter.shows[1:]) <= {*state, *self.deleted}, "an answer shows a state that is not committed")
        require(waiter.call is None or waiter.call in answers, "an answer has left that is not stored")

    def _check_commit(self, state: bytes) -> None:
        deposits = {call for call, paid in self.answers.items() if paid == b""}
        paid_out = b"".join(paid[1:] for paid in self.answers.values() if paid)
        require(len(set(state)) == len(state), "a deposit counts twice")
        require({one for one in state if bytes([one]).islower()} <= deposits, "an effect is stored without its answer")
        require(deposits <= {*state, *self.deleted}, "an answer is stored without its effect")
        require(len(set(paid_out + state)) == len(paid_out + state), "a deposit was paid out, and is still there")
        require((b"R" in state) == (REMINDER in self.log.reminders), "a state and its reminders are stored apart")
        stored = letters_of(self.log.reminders)
        require(stored <= {*state, *self.deleted}, "a start is stored without its write")
        require(self.starts & {*state} <= stored | self.started, "a write is stored without its start")
        if self.setting.has_records:
            listed = {read_place(place)[1] for place in self.origin.edits_until(self.records.written)}
            require(listed == set(state[1:]), "a state and its records are stored apart")

    def check_end(self) -> None:
        """Check what holds between any two events, and then the hand-off if the key could be closed."""
        log = self.log
        require(self.starts <= letters_of(log.staged + log.reminders) | self.started, "a start is lost")
        require(log.committed in {self.stored[0], FIRST}, "shared reads see a state that is not committed")
        if log.copy is not None and log.copy.is_deleted and log.pending != Pending.STATE:
            require(not log.state_for_reminders, "the move of a start brings a deleted key back")
        if log.is_settled:
            require({one or FIRST for one in self.may_hold} == {log.committed or FIRST}, "a crash loses a kept state")
        if not (self.waiters or self.change or self.is_waiting or self.is_reminding):
            state = log.take_final(lambda: self.working)
            if state is not None:
                self._check_commit(state)
            kept = log.reminders if state is not None else () if log.copy is None else log.copy.reminders
            require(self.starts <= letters_of(kept) | self.started, "the closing of the key loses a start")
            left = self.stored[0] if state is None else state
            # After a deletion, only a checkpoint brings the key back: see `KeyState.delete`.
            if left or not self.deleted:
                require(set(self.working[1:]) <= set(left), "the closing of the key loses a change")


def run(setting: Setting, order: Sequence[str]) -> Key:
    key = Key(setting)
    for event in order:
        getattr(key, event)()
    return key


def explore(setting: Setting, depth: int) -> Counter[str]:
    """Check every order of up to ``depth`` events, the short ones first; count the events that have ended an order.

    Orders that leave exactly the same objects have the same future, so only the first of them is continued.
    """
    orders, seen, counts = [()], set(), Counter()
    while orders:
        shorter, orders = orders, []
        for order in shorter:
            try:
                key = run(setting, order)
                if len(order) < depth and (objects := blake2b(pickle.dumps(key)).digest()) not in seen:
                    seen.add(objects)
                    orders += ((*order, event) for event in key.events())
                key.check_end()
            except Broken as broken:
                raise Broken(f"{broken}, after: {' '.join(order)}") from None
            counts.update(order[-1:])
    return counts


@pytest.mark.slow
def test_the_invariants_hold_for_every_order_of_four_events() -> None:
    counts = sum((explore(setting, 4) for setting in SETTINGS), Counter())
    events = {name for name in vars(Key) if not name.startswith("_")} - {"events", "check_end"}
    assert events - set(counts) == {"end_start"}  # it needs a start that is committed, which takes four events


@pytest.mark.slow
@pytest.mark.parametrize("number", all_but_first(pytest.mark.release, range(len(SETTINGS))))
def test_the_invariants_hold_for_every_longer_order(number: int) -> None:
    assert explore(SETTINGS[number], DEPTHS[number]).total() > 3 ** DEPTHS[number]
