"""Ids of calls that take effect once, as a node or client gives them out."""

from __future__ import annotations

import random

import pytest

from swimring._internal.call_id import MARK_BIT, MAX_GENERATIONS, IdKind, kind_of, pack_number
from swimring.calls import OutgoingCall, name_call
from swimring.calls.one_call.deduplication import CallNumbers, Deliveries
from swimring.identity import CallId


def test_a_call_names_the_lowest_number_for_its_key_that_has_no_answer() -> None:
    numbers = CallNumbers(random.Random(1))
    first = numbers.begin("kv", "k", now=0)
    other = numbers.begin("kv", "other", now=0)
    second = numbers.begin("kv", b"k", now=0)  # text and its bytes are the same key
    assert [one.id_at(0).lowest for one in (first, other, second)] == [1, 2, 1]
    numbers.end(first)
    third = numbers.begin("kv", "k", now=0)
    assert third.id_at(0).lowest == second.number
    for call in (other, second, third):
        numbers.end(call)
    assert numbers.begin("kv", "k", now=0).id_at(0).lowest == 5
    assert len({one.id_at(0).caller for one in (first, other, second, third)}) == 1


def test_an_id_has_its_age_as_soon_as_an_attempt_may_have_run() -> None:
    call = CallNumbers(random.Random(1)).begin("kv", "k", now=3)
    assert call.id_at(4).age is None
    call.may_have_run = True
    assert call.id_at(7).age == 4


def test_a_call_whose_first_attempts_were_made_elsewhere_is_as_old_as_they_are() -> None:
    call = Deliveries(CallId(caller=b"a caller", number=1, age=20), began=3)
    assert call.id_at(4).age == 21


def test_a_named_call_has_the_hash_that_release_0_9_gives_it() -> None:
    call = OutgoingCall("wallets", "debit", "ada", {"cents": 1})
    name_call(call, "order 7", compare_fields=True, number=2**62, age=None, now=0)
    assert call.once.id_at(0).caller.hex() == "0a4c41cc614bfd89"


@pytest.mark.parametrize(("kind", "base"), [(IdKind.DERIVED, 0), (IdKind.NAMED, 2**62)])
def test_a_number_is_packed_as_in_all_releases_and_never_reaches_the_mark(kind: IdKind, base: int) -> None:
    assert pack_number(kind, count=3, generation=2) == base + 2**33 + 3
    greatest = pack_number(kind, count=2**32 - 1, generation=MAX_GENERATIONS - 1)
    assert greatest - base < MARK_BIT
    assert kind_of(CallId(caller=b"any hash", number=greatest)) is kind
