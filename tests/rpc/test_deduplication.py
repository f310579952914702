"""Calls of a handler that takes effect once have ids that its next run gives them again."""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial

import pytest
import trio
import trio.testing

from swimring._internal.error_codes import ErrorCode, with_code
from swimring.calls import OutgoingCall, give_meaning, mark_unchanged
from swimring.codec import decode, encode
from swimring.errors import CallError, DeadlineExceeded, HandlerFailed, Overloaded, RetryDiverged
from swimring.identity import AttemptCallId, CallId
from swimring.rpc import AttemptCalls, ReminderCalls, derive_ids
from swimring.rpc.deduplication import inner_calls, outer_call
from swimring.rpc.deduplication.rules import IfForgotten, Plan, Work, plan_after_refusal, plan_call
from swimring.state import KEPT_FOR, LONGEST_WAY, RECEIPTS_LAST, Outcome

OUTER = CallId(caller=b"a caller", number=1)


async def derived_id(call: OutgoingCall) -> CallId | None:
    async def send(call: OutgoingCall) -> CallId:
        return call.once.id_at(trio.current_time())

    outer = outer_call()
    return None if outer is None else await outer.request(give_meaning(call.copy(hops=0), None), send)


async def ids_of(*calls: OutgoingCall, outer: CallId = OUTER) -> list[CallId | None]:
    derive_ids(outer)
    return [await derived_id(call) for call in calls]


async def test_the_same_calls_get_the_same_ids_and_others_do_not(autojump_clock: trio.testing.MockClock) -> None:
    one, other = OutgoingCall("kv", "add", "k", {"by": 1}), OutgoingCall("kv", "add", "k", {"by": 2})
    first = await ids_of(one, one, other)
    assert await ids_of(one, one, other) == first
    assert len(set(first)) == 3
    assert not {*first} & {*await ids_of(one, outer=CallId(caller=b"a caller", number=2))}


async def test_calls_of_a_repeated_handler_are_older_than_its_first_run(autojump_clock: trio.testing.MockClock) -> None:
    (found,) = await ids_of(OutgoingCall("kv", "add", "k"), outer=CallId(caller=b"a caller", number=1, age=3))
    assert found is not None
    assert found.age == 3 + LONGEST_WAY


async def test_a_task_that_outlives_the_handler_has_ids_of_its_own(autojump_clock: trio.testing.MockClock) -> None:
    found = list[CallId | None]()

    async def call() -> None:
        found.append(await derived_id(OutgoingCall("kv", "add", "k")))

    async def handler() -> None:
        derive_ids(OUTER)
        async with trio.open_nursery() as inside:
            inside.start_soon(call)
        elsewhere.start_soon(call)

    async with trio.open_nursery() as elsewhere:
        elsewhere.start_soon(handler)
    inside_id, elsewhere_id = found
    assert inside_id is not None
    assert elsewhere_id is None


async def test_a_call_that_got_no_answer_is_a_repetition_in_the_next_attempt(autojump_clock) -> None:
    sent = []

    async def never_answer(call: OutgoingCall) -> None:
        sent.append(call.once.id_at(trio.current_time()))
        await trio.sleep_forever()

    notes = b""
    for age in None, 600.0:
        with AttemptCalls(b"the work", age=age, notes=notes, are_complete=True) as attempt, trio.move_on_after(1):
            await attempt.request(give_meaning(OutgoingCall("wallets", "debit", "ada"), None), never_answer)
        notes = attempt.notes()
    first, second = sent
    assert (second.caller, second.number) == (first.caller, first.number)
    assert (first.age, second.age) == (None, 600.0)


# ------------------------------------------------------------- the exceptions and the warnings that the module names

DEBIT = OutgoingCall("wallets", "debit", "ada", {"cents": 1})
FORGOTTEN_ANSWER = with_code(ErrorCode.ANSWER_FORGOTTEN, Overloaded("forgotten", maybe_executed=True))
UNCHANGED = object()


class Receiver:
    """Gives prepared replies, raises those that are errors, and notes the id of each call."""

    def __init__(self, *replies):
        self._replies = list(replies)
        self.ids = []

    async def send(self, call):
        self.ids.append(call.once.id_at(trio.current_time()))
        reply = self._replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return mark_unchanged(self.ids[-1], 0) if reply is UNCHANGED else reply

    def request(self, work, call=DEBIT):
        return work.request(give_meaning(call.copy(hops=0), None), self.send)

    @property
    def ages(self):
        return [call_id.age for call_id in self.ids]


def step(notes=b"", *, age=600.0, are_complete=True, is_sole=True):
    return AttemptCalls(b"the work", age=age, notes=notes, are_complete=are_complete, is_sole=lambda: is_sole)


def reminder(ambiguous, notes=b"", *, age=600.0, are_complete=True, had_changed=False):
    return ReminderCalls(
        b"the work",
        age=age,
        notes=notes,
        are_complete=are_complete,
        is_sole=lambda: True,
        had_changed=had_changed,
        has_changed=lambda: False,
        on_ambiguous=ambiguous.append,
    )


async def notes_after(work, reply):
    with work, suppress(CallError):
        await Receiver(reply).request(work)
    return work.notes()


def events_in(caplog):
    return [record.event for record in caplog.records]


async def test_a_noted_answer_is_taken_without_a_call(autojump_clock, caplog):
    with step(await notes_after(step(age=None), "paid")) as again:
        receiver = Receiver("paid anew")
        assert [await receiver.request(again), await receiver.request(again)] == ["paid", "paid anew"]
    assert (receiver.ages, events_in(caplog)) == ([None], [])


async def test_guessed_call(autojump_clock, caplog):
    receiver = Receiver(FORGOTTEN_ANSWER, "paid")
    assert await receiver.request(step(are_complete=False)) == "paid"
    assert (receiver.ages, events_in(caplog)) == ([600.0, 0.0], ["once.uncertain"])


@pytest.mark.parametrize("doubt", ["it was sent", "a later attempt may run"])
async def test_no_call_is_guessed_that_may_have_been_sent(autojump_clock, doubt):
    work = step(are_complete=False, is_sole=False)
    if doubt == "it was sent":
        work = step(await notes_after(step(age=None), DeadlineExceeded("no answer")))
    with pytest.raises(Overloaded):
        await Receiver(FORGOTTEN_ANSWER, "paid").request(work)


@pytest.mark.parametrize("kind", [AttemptCallId, CallId])
async def test_handlers_guess(autojump_clock, caplog, kind):
    receiver = Receiver(FORGOTTEN_ANSWER, "paid")
    with suppress(Overloaded):
        await receiver.request(derive_ids(kind(caller=b"a caller", number=1, age=600.0)))
    is_guessed = kind is AttemptCallId
    assert (receiver.ages[1:], events_in(caplog)) == ([0.0] * is_guessed, ["once.uncertain"] * is_guessed)


@pytest.mark.parametrize(("refusals", "ages", "events"), [(1, [600, 0], []), (2, [600, 0, None], ["once.uncertain"])])
async def test_resent_failure(autojump_clock, caplog, refusals, ages, events):
    notes = await notes_after(step(age=None), HandlerFailed(type_name="Declined", message=""))
    receiver = Receiver(*[FORGOTTEN_ANSWER] * refusals, "paid")
    assert await receiver.request(step(notes)) == "paid"
    assert (receiver.ages, events_in(caplog)) == (ages, events)


async def test_endless_attempt(autojump_clock, caplog, monkeypatch):
    monkeypatch.setattr(inner_calls, "MAX_DERIVED", 1)
    work, receiver = step(), Receiver(1, 2)
    assert [await receiver.request(work), await receiver.request(work)] == [1, 2]
    for key in "bob", "cyd":
        assert receiver.request(work, OutgoingCall("wallets", "debit", key)) is None
    assert events_in(caplog) == ["once.uncertain"]


async def test_resumed_job(autojump_clock):
    ambiguous, receiver = [], Receiver("next row")
    work = reminder(ambiguous, await notes_after(reminder([], age=None), "first row"), had_changed=True)
    assert await receiver.request(work) == "next row"
    assert (receiver.ages, len(ambiguous)) == ([None], 1)
    await trio.sleep(KEPT_FOR + 1)
    assert receiver.request(work) is None, "its next attempt would count from 1 again"


async def test_long_job(autojump_clock, caplog):
    ambiguous, receiver = [], Receiver("paid")
    job, without_progress = reminder(ambiguous, had_changed=True), reminder(ambiguous)
    await trio.sleep(KEPT_FOR + 1)
    assert receiver.request(job) is None
    assert await receiver.request(without_progress) == "paid"
    assert (job.notes(), ambiguous, events_in(caplog)) == (b"", [], [])


@pytest.mark.parametrize(
    ("are_complete", "age", "is_new"), [(True, 600.0, True), (False, 600.0, False), (False, RECEIPTS_LAST, True)]
)
async def test_poll(autojump_clock, are_complete, age, is_new):
    ambiguous, receiver = [], Receiver("ready")
    notes = await notes_after(reminder([], age=None), UNCHANGED)
    assert await receiver.request(reminder(ambiguous, notes, age=age, are_complete=are_complete)) == "ready"
    assert (receiver.ages, len(ambiguous)) == ([None if is_new else age], is_new)


@pytest.mark.parametrize(("is_stored", "generation"), [(True, 1), (False, 0)])
async def test_a_failed_call_is_sent_again_with_an_age_that_is_not_refused(autojump_clock, is_stored, generation):
    failure = HandlerFailed(type_name="Declined", message="")
    failure.is_stored = is_stored
    receiver = Receiver("paid")
    await receiver.request(step(await notes_after(step(age=None), failure), age=2 * RECEIPTS_LAST))
    assert (receiver.ids[0].generation, receiver.ages) == (generation, [RECEIPTS_LAST - KEPT_FOR])


async def test_a_call_that_was_never_sent_leaves_no_note(autojump_clock):
    assert await notes_after(step(age=None), Overloaded("busy")) == b""


@pytest.mark.parametrize("repeats_too", [False, True])
async def test_changed_arguments(autojump_clock, caplog, repeats_too):
    async def call_in_child_task():  # it has no place
        await Receiver("paid").request(again, OutgoingCall("wallets", "debit", "ada", {"cents": 2}))

    with step(await notes_after(step(age=None), "paid")) as again:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call_in_child_task)
        if repeats_too:
            await Receiver().request(again)
    assert events_in(caplog) == ["once.changed"] * (not repeats_too)


async def test_undone_call(autojump_clock, caplog):
    receiver = Receiver("paid", "refunded")
    with step(age=None) as first:
        await receiver.request(first)
        try:
            raise OSError("the carrier is down")
        except OSError:
            await receiver.request(first, OutgoingCall("wallets", "refund", "ada"))
    notes = first.notes()
    assert events_in(caplog) == ["once.undone"]
    with pytest.raises(RetryDiverged, match="Undo in a step"), step(notes) as second:
        await receiver.request(second)
    assert events_in(caplog) == ["once.undone", "once.diverged"], "it lacks the refund, which has counted"


@pytest.mark.parametrize("calls", [1, 2])
async def test_notes_of_release_0_15_refuse_a_call_only_if_its_place_is_known(autojump_clock, calls):
    with step(age=None) as first:
        for _ in range(calls):
            await Receiver("paid").request(first)
    has_all, notes = decode(first.notes())
    other = OutgoingCall("wallets", "debit", "ada", {"cents": 2})
    receiver = Receiver("paid")
    with suppress(RetryDiverged), step(encode([has_all, [note[:7] for note in notes]])) as again:
        await receiver.request(again, other)
    assert len(receiver.ids) == calls - 1


NAME = b"the hash1"


@pytest.mark.parametrize(
    ("notes", "cause"),
    [
        ("text", "of the type str"),
        (b"\xff", "malformed"),
        (encode({"notes": 1}), "a flag and a list"),
        (encode([True, [7]]), "no list of at least 4"),
        (encode([True, [[7, 2, b"\x01", 0]]]), "the name"),
        (encode([True, [[NAME, 9, b"\x01", 0]]]), "the outcome"),
        (encode([True, [[NAME, 2, 7, 0]]]), "the answer of a note is not"),
        (encode([True, [[NAME, 2, None, 0]]]), "the answer of a note is not"),
        (encode([True, [[NAME, 2, b"\xff", 0]]]), "cannot be decoded"),
        (encode([True, [[NAME, 0, b"", "one"]]]), "the generation"),
        (encode([True, [[NAME, 0, b"", -1]]]), "the generation"),
        (encode([True, [[NAME, 0, b"", 0, 7, None]]]), "the second hash"),
        (encode([True, [[NAME, 0, b"", 0, b"", []]]]), "the target"),
        (encode([True, [[NAME, 0, b"", 0, b"", 1, "here"]]]), "the key checksum"),
    ],
)
async def test_malformed_notes_are_logged_with_their_cause_and_count_as_missing(autojump_clock, caplog, notes, cause):
    receiver = Receiver("paid")
    with step(notes) as work:
        assert await receiver.request(work) == "paid"
    assert (receiver.ages, events_in(caplog)) == ([600.0], ["once.uncertain"])
    assert cause in caplog.text


async def test_no_drawn_change_of_a_note_fails_an_attempt(autojump_clock):
    rng = random.Random(0)
    values = None, True, 0, 1, 2, -1, 2**63, 0.5, "", "text", b"", b"\x01", NAME, [], [1], {}
    has_all, [valid] = decode(await notes_after(step(age=None), "paid"))
    for _ in range(200):
        note = [rng.choice(values) if rng.random() < 0.2 else item for item in [*valid, None]]
        with step(encode([has_all, [note[: rng.choice([3, 4, 5, 6, 7, 8, 8])]]])) as work:
            await Receiver("paid").request(work)
        work.notes()


# ------------------------------------------------------------------------------------------------------------ the rules


@pytest.mark.parametrize("work", Work)
@pytest.mark.parametrize("are_complete", [False, True])
@pytest.mark.parametrize("noted", [None, *Outcome])
def test_a_call_that_may_have_counted_loses_its_age_only_with_a_report(noted, are_complete, work):
    has_surely_not_counted = are_complete and noted in (None, Outcome.FAILED)
    is_noted_failure_of_job = work is Work.RESUMED_JOB and noted is Outcome.FAILED
    plan = plan_call(work, noted, are_complete=are_complete, age=600.0)
    assert (plan in (Plan.FIRST, Plan.RETRY)) == (has_surely_not_counted or is_noted_failure_of_job)
    assert (plan is Plan.REPLAY) == (noted is Outcome.ANSWERED and work is not Work.RESUMED_JOB)
    assert not (work is Work.STEP and plan is Plan.AMBIGUOUS)


@pytest.mark.parametrize("are_complete", [False, True])
@pytest.mark.parametrize("noted", [None, *Outcome])
def test_a_refused_call_is_sent_again_in_silence_only_with_complete_notes(noted, are_complete):
    plan = partial(plan_after_refusal, noted, are_complete=are_complete)
    assert plan(may_have_run=True, is_replaced=False) is plan(may_have_run=False, is_replaced=True) is IfForgotten.FAIL
    expected = IfForgotten.RESEND if are_complete else IfForgotten.GUESS
    if noted is Outcome.IN_DOUBT:
        expected = IfForgotten.FAIL
    assert plan(may_have_run=False, is_replaced=False) is expected


@pytest.mark.parametrize(("before", "after"), [("ab", "ba"), ("ba", "ab")])
async def test_a_call_whose_bytes_have_changed_keeps_the_hash_of_its_note(autojump_clock, before, after):
    def call_with(order):
        return OutgoingCall("wallets", "debit", "ada", {"items": dict.fromkeys(order, 1)})

    receiver = Receiver(DeadlineExceeded("no answer"), "paid", "paid")
    with step(age=None) as first, suppress(DeadlineExceeded):
        await receiver.request(first, call_with(before))
    await receiver.request(step(first.notes()), call_with(after))
    await receiver.request(step(age=None), call_with(after))
    noted, repeated, without_note = (call_id.caller for call_id in receiver.ids)
    assert noted == repeated != without_note
