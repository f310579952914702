"""The decisions about a lock, moment by moment."""

from __future__ import annotations

import math

from swimring.recipes.locks.lock_queue import Holder, LockQueue, LockRecord

ADA, BOB = Holder(1, 10, "ada"), Holder(2, 11, "bob")


def test_callers_take_the_lock_by_their_tickets_when_a_place_is_free() -> None:
    queue, record = LockQueue(15, now=0), LockRecord()
    queue.enter(2)
    queue.enter(1)
    assert [queue.may_take(ticket, record, limit=1, now=0) for ticket in (1, 2)] == [True, False]
    queue.leave(1)
    record.holders = [ADA]
    assert not queue.may_take(2, record, limit=1, now=0)
    assert queue.may_take(2, record, limit=2, now=0)


def test_a_holder_that_does_not_renew_its_lease_loses_the_lock() -> None:
    queue, record = LockQueue(15, now=100), LockRecord(holders=[ADA, BOB])
    assert queue.next_end(record, now=100) == 115  # a new owner gives each holder a full lease
    queue.renew(ADA.ticket, now=110)
    assert queue.living(record, now=114.9) == [ADA, BOB]
    assert queue.living(record, now=115) == [ADA]
    assert queue.ends_at(ADA) == 125


def test_a_holder_that_has_lost_the_lock_wakes_nobody() -> None:
    queue, record = LockQueue(15, now=0), LockRecord(holders=[ADA, BOB])
    queue.renew(BOB.ticket, now=10)
    assert queue.next_end(record, now=14) == 15
    assert queue.next_end(record, now=16) == 25
    assert queue.next_end(record, now=26) == math.inf
