"""A repeated call gets the answer of its first attempt, or an error if that answer was forgotten."""

from __future__ import annotations

from dataclasses import replace

import pytest

from swimring._internal.call_id import FirstAttemptId, SentCallId
from swimring.identity import FIRST_NAMED, CallId
from swimring.state import KEPT_FOR, MAX_ANSWERS_BYTES, AnswerForgotten, CallAnswers


def call(number: int, *, caller: str = "a", lowest: int = 0, age: float | None = None) -> CallId:
    return CallId(caller=caller.ljust(8).encode(), number=number, lowest=lowest, age=age)


def repeated(number: int, *, caller: str = "a", age: float = 1.0) -> CallId:
    return call(number, caller=caller, age=age)


def test_a_repeated_call_finds_its_answer() -> None:
    answers = CallAnswers()
    answers.add(call(1), b"one", now=0)
    answers.add(call(1, caller="b"), b"other", now=0)
    assert answers.find(repeated(1), now=1) == b"one"
    assert answers.find(repeated(1, caller="b"), now=1) == b"other"


def test_a_call_without_an_answer_has_not_taken_effect() -> None:
    answers = CallAnswers()
    answers.add(call(1), b"one", now=0)
    assert answers.find(call(2), now=1) is None
    assert answers.find(repeated(2), now=1) is None
    assert answers.find(repeated(1, caller="b"), now=1) is None


def test_a_caller_confirms_its_answers_by_its_next_call() -> None:
    answers = CallAnswers()
    for number in range(1, 100):
        answers.add(call(number, lowest=number), b"x" * 100, now=number)
    assert len(answers.to_bytes(now=100)) < 200
    with pytest.raises(AnswerForgotten, match="later calls"):
        answers.find(call(98), now=100)  # it was overtaken on its way, and its caller has the answer


def test_an_answer_is_kept_while_an_earlier_call_waits() -> None:
    answers = CallAnswers()
    answers.add(call(2, lowest=1), b"two", now=0)
    answers.add(call(3, lowest=1), b"three", now=0)
    assert answers.find(repeated(2), now=1) == b"two"


def test_an_answer_is_forgotten_after_a_minute_and_the_call_that_may_miss_it_fails() -> None:
    answers = CallAnswers()
    answers.add(call(1), b"one", now=0)
    answers.add(call(1, caller="b"), b"other", now=KEPT_FOR)
    with pytest.raises(AnswerForgotten, match="too much time"):
        answers.find(repeated(1, age=KEPT_FOR + 1), now=KEPT_FOR + 1)
    assert answers.find(repeated(2, age=KEPT_FOR / 2), now=KEPT_FOR + 1) is None, "it began after the forgotten one"
    assert answers.find(call(2), now=KEPT_FOR + 1) is None, "a first attempt misses no answer"


@pytest.mark.parametrize("callers", [1, 100])
def test_the_oldest_answers_are_forgotten_when_all_take_too_much(callers: int) -> None:
    answers, size = CallAnswers(), MAX_ANSWERS_BYTES // 50
    for number in range(100):
        answers.add(call(number, caller=f"c{number % callers}"), bytes(size), now=number / 100)
        assert len(answers.to_bytes(now=1)) <= MAX_ANSWERS_BYTES + 16
    assert answers.find(repeated(99, caller=f"c{99 % callers}"), now=1) == bytes(size)
    with pytest.raises(AnswerForgotten):
        answers.find(repeated(0, caller="c0", age=1), now=1)


def test_the_next_owner_knows_the_answers_though_it_has_another_clock() -> None:
    answers = CallAnswers()
    answers.add(call(1), b"one", now=5_000)
    answers.add(call(1, caller="b"), b"other", now=5_000 + KEPT_FOR)
    answers.add(call(7, caller="b", lowest=7), b"seven", now=5_000 + KEPT_FOR)
    read = CallAnswers.read(answers.to_bytes(now=5_000 + KEPT_FOR), now=3)
    assert read.find(repeated(7, caller="b"), now=3) == b"seven"
    with pytest.raises(AnswerForgotten):
        read.find(repeated(1, age=KEPT_FOR), now=3)
    with pytest.raises(AnswerForgotten):
        read.find(call(6, caller="b"), now=3)
    assert read.find(repeated(9, age=1), now=3) is None
    assert read.to_bytes(now=3) == CallAnswers.read(read.to_bytes(now=3), now=3).to_bytes(now=3)


def test_a_key_without_such_calls_has_no_record() -> None:
    assert CallAnswers().to_bytes(now=1) == b""
    assert CallAnswers.read(b"", now=1).find(repeated(1), now=1) is None


def test_a_late_repetition_fails_if_the_key_may_have_been_deleted_since() -> None:
    answers = CallAnswers.read(b"", now=1_000)
    with pytest.raises(AnswerForgotten, match="too much time"):
        answers.find(repeated(1, age=KEPT_FOR), now=1_000)
    assert answers.find(repeated(1, age=KEPT_FOR / 2), now=1_000) is None
    assert answers.find(call(1), now=1_000) is None, "a first attempt misses no answer"


@pytest.mark.parametrize("cut", [1, 17, 30, 45, 55])
def test_a_damaged_record_counts_as_forgotten_answers(cut: int) -> None:
    answers = CallAnswers()
    answers.add(call(1), b"one", now=0)
    read = CallAnswers.read(answers.to_bytes(now=0)[:cut], now=0)
    with pytest.raises(AnswerForgotten):
        read.find(repeated(1), now=0)
    assert read.find(call(2), now=0) is None


@pytest.mark.parametrize("is_unchanged", [False, True])
@pytest.mark.parametrize("fields", [{"number": 2, "lowest": 1}, {"number": 2}, {"number": FIRST_NAMED + 2}])
def test_the_largest_answer_pushes_all_others_out_and_stays_until_the_next(fields: dict, is_unchanged: bool) -> None:
    largest = bytes(MAX_ANSWERS_BYTES)
    call = CallId(caller=b"a caller", age=1, **fields)
    earlier = replace(call, number=call.number - 1)
    answers = CallAnswers()
    answers.add(CallId(caller=b"an other", number=1), b"small", now=0)
    answers.add(earlier, b"small", now=0)
    answers.add(call, largest, now=1, is_unchanged=is_unchanged)
    moved = CallAnswers.read(answers.to_bytes(now=1), now=1)
    assert (moved.find(call, now=1), moved.peek(earlier)) == (largest, None)
    moved.add(CallId(caller=b"an other", number=2), b"small", now=2)
    with pytest.raises(AnswerForgotten):
        moved.find(call, now=2)


def test_the_largest_answer_counts_as_no_forgotten_one() -> None:
    answers = CallAnswers()
    answers.add(CallId(caller=b"a caller", number=1), bytes(MAX_ANSWERS_BYTES), now=0)
    assert answers.find(CallId(caller=b"an other", number=1, age=1), now=1) is None


def test_a_stored_error_above_the_limit_is_forgotten_so_that_the_table_fits_into_a_copy() -> None:
    answers, call = CallAnswers(), CallId(caller=b"a caller", number=1, age=1)
    answers.add(call, bytes(MAX_ANSWERS_BYTES + 1), now=0)
    with pytest.raises(AnswerForgotten):
        answers.find(call, now=0)


@pytest.mark.parametrize("exist", [False, True])
def test_receipts_are_read_only_for_a_named_call_or_a_derived_repetition_that_the_table_lacks(exist: bool) -> None:
    answers = CallAnswers()
    answers.use_receipts(lambda *_: None, exist=exist, idle=0)
    known = CallId(caller=b"any hash", number=1, age=1)
    answers.add(known, b"", now=0)
    unknown = replace(known, number=2)
    others = known, replace(unknown, age=None), replace(unknown, lowest=1)
    assert answers.may_have_receipt(replace(unknown, number=FIRST_NAMED, age=None)) == exist
    assert answers.may_have_receipt(unknown) == exist
    assert not any(map(answers.may_have_receipt, others))


@pytest.mark.parametrize("meaning", [b"", b"meaning!"])
@pytest.mark.parametrize("then", ["durable", "without its receipts", "in memory"])
def test_an_answer_that_went_straight_to_its_receipt_is_never_taken_for_a_new_call(meaning: bytes, then: str) -> None:
    answers, receipts = CallAnswers(), {}
    answers.use_receipts(receipts.__setitem__, exist=False, idle=0)
    answers.add(call(1), bytes(2_000), now=0)
    answers.add(first := FirstAttemptId(caller=b"any hash", number=1, meaning=meaning), b"\xf6", now=30)
    answers.move_to_receipts(first, now=30)
    assert (answers.peek(first), len(receipts)) == (None, 1 + bool(meaning))
    moved = CallAnswers.read(answers.to_bytes(now=30), now=30)
    moved.use_receipts(None if then == "in memory" else receipts.__setitem__, exist=then == "durable", idle=0)
    again = SentCallId(caller=first.caller, number=1, meaning=meaning, age=1)
    if then == "durable":
        assert moved.may_have_receipt(again)
        assert moved.find(repeated(2), now=31) is None, "another call that has not arrived may still run"
        return
    moved.add(CallId(caller=b"an other", number=1), b"", now=60)  # it forgets an answer from before the sent call
    with pytest.raises(AnswerForgotten):
        moved.find(replace(again, age=31), now=61)


@pytest.mark.parametrize("has_meaning", [False, True])
def test_a_key_in_memory_tells_sent_calls_apart_at_nearly_a_hundred_a_second(has_meaning: bool) -> None:
    def sent(index: int, age: float | None = None) -> SentCallId:
        meaning = b"m%7d" % index if has_meaning else b""
        return SentCallId(caller=b"c%7d" % index, number=1, age=age, meaning=meaning)

    answers = CallAnswers()
    for index in range(5_900):
        answers.add(sent(index), b"\xf6", now=index / 100)
    answers = CallAnswers.read(answers.to_bytes(now=59), now=59)
    assert answers.find(sent(0, age=59), now=59) == b"\xf6"
    assert answers.find(sent(6_000, age=44), now=59) is None
