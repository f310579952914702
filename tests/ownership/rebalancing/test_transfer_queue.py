"""The order and the times of transfers."""

from __future__ import annotations

from swimring.ownership.rebalancing.transfer_queue import FIRST_PAUSE, LATER, MAX_PAUSE, RANGES, TransferQueue

A, B, C, D = (("kv", name) for name in (b"a", b"b", b"c", b"d"))


def queue_of(**ranges: int) -> TransferQueue:
    """Return a queue in which all keys are in one range of the ring, except for ``ranges``."""
    return TransferQueue(lambda key: ranges.get(key[1].decode(), 0))


def test_added_keys_are_due_once_in_their_order() -> None:
    queue = queue_of()
    for key in (A, B, A, C):
        queue.add(key)
    assert (len(queue), queue.ready) == (3, 3)
    assert queue.take(2) == [A, B]
    assert queue.take(2) == [C]
    assert queue.take(2) == []


def test_called_keys_go_first_the_most_called_before_the_others() -> None:
    queue = queue_of()
    for key in (A, B, C):
        queue.add(key)
    queue.put_first({B: 1, C: 5, D: 9})
    queue.add(C)
    assert len(queue) == 3
    assert queue.take(9) == [C, B, A]


def test_all_other_keys_go_range_by_range_around_the_ring() -> None:
    queue = queue_of(a=9, b=RANGES - 1, c=9, d=2)
    for key in (A, B, C, D):
        queue.add(key)
    queue.put_first({B: 1})
    assert queue.take(3) == [B, D, A]
    for key in (B, D):
        queue.add(key)
    assert queue.take(9) == [C, B, D]


def test_a_postponed_key_is_due_a_second_after_it_was_last_added() -> None:
    queue = queue_of()
    queue.add_later(A, now=0.0)
    queue.add_later(B, now=0.2)
    queue.add_later(A, now=0.5)
    assert queue.next_time == 0.2 + LATER
    queue.update(now=1.3)
    assert queue.take(9) == [B]
    queue.update(now=1.5)
    assert queue.take(9) == [A]


def test_a_draining_node_does_not_wait_for_postponed_keys() -> None:
    queue = queue_of()
    queue.add_later(A, now=0.0)
    queue.update(now=0.0, hurry=True)
    assert queue.take(9) == [A]


def test_rejected_keys_are_retried_together_after_pauses_that_double() -> None:
    queue, now, pauses = queue_of(), 0.0, []
    for _ in range(8):
        queue.add_rejected(A, now=now)
        queue.add_rejected(B, now=now + 0.01)
        queue.update(now=now, hurry=True)
        assert queue.ready == 0, "not even in a hurry"
        pauses.append(queue.next_time - now)
        now = queue.next_time
        queue.update(now=now)
        assert queue.take(9) == [A, B]
    assert [round(pause / FIRST_PAUSE) for pause in pauses[:4]] == [1, 2, 4, 8]
    assert max(pauses) <= MAX_PAUSE + 1e-9


def test_the_pauses_are_short_again_once_all_keys_were_accepted() -> None:
    queue = queue_of()
    for now in (0.0, 1.0, 2.0):
        queue.add_rejected(A, now=now)
        queue.update(now=now + 0.9)
        assert queue.take(9) == [A]
    queue.update(now=3.0)
    queue.add_rejected(A, now=4.0)
    assert queue.next_time == 4.0 + FIRST_PAUSE


def test_a_change_of_the_rings_retries_rejected_keys_at_once() -> None:
    queue = queue_of()
    queue.add_rejected(A, now=0.0)
    queue.retry()
    assert queue.take(9) == [A]
    assert len(queue) == 0


def test_a_rejected_key_that_is_added_again_is_due_once() -> None:
    queue = queue_of()
    queue.add_rejected(A, now=0.0)
    queue.add(A)
    assert queue.take(9) == [A]
    queue.update(now=99.0)
    assert len(queue) == 0


def test_keys_are_unsettled_until_their_copies_are_in_place_whatever_arrives_meanwhile() -> None:
    queue = queue_of()
    for key in (A, B):
        queue.add(key)
    last = queue.arrivals
    assert queue.take(9) == [A, B]
    queue.add(A)  # changed again while its copy is under way
    queue.add(C)
    queue.settle(A)
    assert queue.first_unsettled <= last, "B was not confirmed"
    queue.add_rejected(B, now=0.0)
    queue.retry()
    assert queue.take(1) == [A]
    assert queue.first_unsettled <= last
    queue.settle(B)
    assert queue.first_unsettled > last
    assert [queue.is_settled(key) for key in (A, B, D)] == [False, False, True]
