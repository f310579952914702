"""The bytes of deduplication: the ids that callers send, the notes that they store, and a key's table of answers."""

from __future__ import annotations

import hashlib
import random
from typing import TYPE_CHECKING, Any

import trio
import trio.testing

from swimring._internal.error_codes import ErrorCode, with_code
from swimring.calls import OutgoingCall, give_meaning, mark_unchanged
from swimring.errors import CallError, DeadlineExceeded, HandlerFailed, Overloaded, RetryDiverged
from swimring.identity import FIRST_NAMED, GENERATION, AttemptCallId, CallId, TwofoldCallId
from swimring.rpc import AttemptCalls, ReminderCalls, derive_ids
from swimring.state import AnswerForgotten, CallAnswers, NoRoomForName

if TYPE_CHECKING:
    from swimring.rpc import OuterCall


def draw_id(rng: random.Random, step: int) -> CallId:
    """Return a numbered, a derived or a named id."""
    age = rng.choice([None, None, 1.0, 50.0, 900.0, 1e6])
    kind = rng.choice(["numbered", "derived", "named"])
    if kind == "numbered":
        lowest = max(1, step - rng.randrange(40))
        return CallId(caller=b"process%d" % rng.randrange(3), number=lowest + rng.randrange(40), lowest=lowest, age=age)
    number = rng.randint(1, 2) + (FIRST_NAMED if kind == "named" else 0)
    meaning = rng.choice([b"", b"means%3d" % rng.randrange(20)])
    return TwofoldCallId(caller=b"hash%4d" % rng.randrange(40), number=number, age=age, meaning=meaning)


def table_outcomes(rng: random.Random) -> list[str]:
    """Find, add and discard answers, and move the table between owners; return each result and the stored bytes."""
    lines: list[str] = []
    now = 0.0

    def store_receipt(receipt_id: bytes, answer: bytes) -> None:
        lines.append(f"receipt {receipt_id.hex()} {len(answer)}")

    table = CallAnswers()
    for step in range(400):
        now += rng.choice([0, 0, 0.1, 1, 20])
        call = draw_id(rng, step)
        try:
            found = table.find(call, now=now)
        except (AnswerForgotten, NoRoomForName) as error:
            lines.append(repr(error))
            continue
        lines.append(f"{found and len(found)} {table.may_have_receipt(call)} {table.is_unchanged(call)}")
        if found is None:
            table.add(call, bytes(rng.choice([1, 50, 9_000, 30_000])), now=now, is_unchanged=rng.random() < 0.2)
        if rng.random() < 0.1:
            table.discard(call)
        stored = table.to_bytes(now=now)
        lines.append(hashlib.sha256(stored).hexdigest())
        if rng.random() < 0.1:
            table = CallAnswers.read(stored[: rng.choice([None] * 9 + [-1])], now=now)
            table.use_receipts(rng.choice([store_receipt, store_receipt, None]), exist=rng.random() < 0.8, idle=3.0)
    return lines


def draw_outer_id(rng: random.Random) -> CallId:
    """Return the id of a call whose handler makes further calls: of any kind, generation and class."""
    number, lowest = rng.choice([(1, 0), (1 + GENERATION, 0), (5, 3), (FIRST_NAMED, 0), (FIRST_NAMED + 2, 0)])
    kind = rng.choice([TwofoldCallId, AttemptCallId])
    meaning = rng.choice([b"", b"it means"])
    return kind(caller=b"a caller", number=number, lowest=lowest, age=rng.choice([None, 3.0]), meaning=meaning)


def draw_reply(rng: random.Random, call_id: CallId) -> object:
    """Return a reply, or raise an error of any kind that the caller tells apart."""
    failure = HandlerFailed(type_name="Declined", message="")
    failure.is_stored = rng.random() < 0.5
    failure.is_repeated = failure.is_stored and rng.random() < 0.5
    forgotten = with_code(ErrorCode.ANSWER_FORGOTTEN, Overloaded("forgotten", maybe_executed=True))
    errors = [failure, forgotten, Overloaded("busy"), DeadlineExceeded("late")]
    reply = rng.choice([*errors, "paid", "paid", "x" * 1_500, mark_unchanged(call_id, 0)])
    if isinstance(reply, CallError):
        raise reply
    return reply


async def caller_outcomes(rng: random.Random) -> list[str]:
    """Repeat handlers, steps and reminders that make drawn calls; return each id, outcome and note."""
    lines: list[str] = []

    async def send(call: OutgoingCall) -> Any:
        assert call.once is not None
        call_id = call.once.id_at(trio.current_time())
        lines.append(repr(call_id))
        try:
            return draw_reply(rng, call_id)
        except CallError as error:
            call.once.note_failure(error)
            raise

    async def make_calls(work: OuterCall) -> None:
        for _ in range(rng.randint(1, 6)):
            fields = {"cents": rng.choice([1, 2, {"a": 1}])}
            request = work.request(give_meaning(OutgoingCall("bank", "debit", rng.choice("ab"), fields), None), send)
            try:
                lines.append(str(None if request is None else await request)[:20])
            except (CallError, RetryDiverged) as error:
                lines.append(type(error).__name__)
            await trio.sleep(rng.choice([0, 0, 40]))

    for _ in range(12):
        await make_calls(derive_ids(draw_outer_id(rng)))
        is_reminder = rng.random() < 0.5
        notes = b""
        for age in None, 10.0, 600.0, 1e6:
            shared: dict[str, Any] = {"age": age, "notes": notes, "are_complete": rng.random() < 0.7}
            shared["is_sole"] = rng.choice([lambda: True] * 4 + [lambda: False])
            work = AttemptCalls(b"the work", **shared)
            if is_reminder:
                work = ReminderCalls(
                    b"the work",
                    had_changed=rng.random() < 0.2,
                    has_changed=rng.choice([lambda: False, lambda: True]),
                    on_ambiguous=lambda call: lines.append(f"ambiguous {call.key!r}"),
                    **shared,
                )
            try:
                with work:
                    await make_calls(work)
            except RetryDiverged:  # the end of the work repeats a refusal that it has caught
                lines.append("diverged")
            notes = work.notes(limit=rng.choice([100, 4096]))
            lines.append(hashlib.sha256(notes).hexdigest())
    return lines


def outcomes(seed: int) -> list[str]:
    """Return the lines of one drawn table and of some drawn attempts."""
    clock = trio.testing.MockClock(autojump_threshold=0)
    return table_outcomes(random.Random(seed)) + trio.run(caller_outcomes, random.Random(seed), clock=clock)
