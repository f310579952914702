"""In a tunnel, frames travel in slices, and no more of them than the link carries in a fraction of a second."""

from collections import deque
from dataclasses import replace
from random import Random

import pytest

from swimring.errors import RemoteProtocolError
from swimring.identity import NodeId
from swimring.mux import CallArrived, CallHeader, Limits, Session, encode_fields
from swimring.mux.events import AckArrived, SliceArrived
from swimring.mux.frames import Kind, frame
from swimring.mux.pacing import CongestionWindow, Pacer

KIB = 1024
MIB = 1024 * KIB


def connected(*, tunnel=True):
    dialler = Session(me=NodeId("dialler", 1), cluster="test", limits=Limits(), dialled=True, tunnel=tunnel)
    target = Session(me=NodeId("target", 1), cluster="test", limits=Limits(), dialled=False)
    target.receive(dialler.bytes_to_send())
    dialler.receive(target.bytes_to_send())
    return dialler, target


class End:
    """A session with its pacer, and the requests that have arrived."""

    def __init__(self, session):
        self.session = session
        self.pacer = Pacer(session, now=lambda: 0.0)
        self.in_transit = b""
        self.requests = []

    def receive(self, count):
        data, self.in_transit = self.in_transit[:count], self.in_transit[count:]
        for event in self.session.receive(data):
            match event:
                case SliceArrived():
                    self.pacer.note_slice(event.size)
                case AckArrived():
                    self.pacer.note_ack(event.size)
                case CallArrived():
                    self.requests.append(event)


@pytest.mark.parametrize("number", range(5))
def test_large_requests_in_both_directions_arrive_however_their_bytes_are_split(number):
    dice = Random(number)
    ends = [End(session) for session in connected()]
    for end in ends:
        for _ in range(3):
            end.session.request(CallHeader(ns="s", cmd="c"), encode_fields({"data": dice.randbytes(100_000)}))
    while any(end.in_transit or end.pacer.has_bytes_to_send for end in ends):
        sender, receiver = dice.sample(ends, 2)
        receiver.in_transit += sender.pacer.bytes_to_send(64 * KIB)
        receiver.receive(dice.choice([1, 11, 1000, 20_000, MIB]))
    assert [len(end.requests) for end in ends] == [3, 3]
    assert all(end.pacer.is_settled for end in ends)


def test_a_socket_may_not_close_while_frames_wait_or_an_acknowledgement_is_due():
    sender, receiver = map(End, connected())
    sender.session.request(CallHeader(ns="s", cmd="c"), encode_fields({"data": bytes(2 * KIB)}))
    assert not sender.pacer.is_settled
    while sender.pacer.has_bytes_to_send:
        receiver.in_transit += sender.pacer.bytes_to_send(64 * KIB)
    assert not sender.pacer.is_settled
    receiver.receive(MIB)
    sender.in_transit += receiver.pacer.bytes_to_send(64 * KIB)
    sender.receive(MIB)
    assert sender.pacer.is_settled


def test_a_target_that_does_not_answer_with_the_feature_gets_no_slices():
    dialler, target = connected()
    assert dialler.is_paced
    assert target.is_paced
    dialler.peer = replace(dialler.peer, features=connected(tunnel=False)[1].hello.features)  # as a target of 0.9
    assert not dialler.is_paced


@pytest.mark.parametrize(
    ("tunnel", "data"),
    [
        (False, frame(Kind.SLICE, 0, 0, b"x")),
        (False, frame(Kind.ACK, 0, 0, bytes(4))),
        (True, frame(Kind.SLICE, 0, 0, frame(Kind.SLICE, 0, 0))),
        (True, frame(Kind.ACK, 0, 0, bytes(3))),
    ],
    ids=["slice without a tunnel", "ack without a tunnel", "slice in a slice", "short ack"],
)
def test_a_misplaced_frame_is_refused(tunnel, data):
    _, target = connected(tunnel=tunnel)
    with pytest.raises(RemoteProtocolError):
        target.receive(data)


def test_a_peer_that_never_waits_for_an_acknowledgement_is_refused():
    pacer = End(connected()[0]).pacer
    with pytest.raises(RemoteProtocolError):
        pacer.note_slice(2**31)


@pytest.mark.parametrize("count", [0, 999, 1001])
def test_an_acknowledgement_has_to_end_with_a_slice(count):
    window = CongestionWindow()
    window.note_sent(1000, now=0)
    with pytest.raises(RemoteProtocolError):
        window.note_ack(count, now=0)


class Link:
    """A link with a queue of any length, and a sender that always has more."""

    def __init__(self):
        self.window = CongestionWindow()
        self.now = self._busy_until = 0.0
        self._acks = deque()

    def fill(self, *, rate, round_trip, seconds):
        """Return the part of ``rate`` that the second half of the time has used, and the longest wait in the queue."""
        end = self.now + seconds
        carried = longest_wait = 0
        while self.now < end:
            self.window.expire(self.now)
            while self.window.is_open:
                size = min(self.window.largest_slice, 64 * KIB)
                self.window.note_sent(size, self.now)
                self._busy_until = max(self._busy_until, self.now) + size / rate
                self._acks.append((self._busy_until + round_trip, size))
                longest_wait = max(longest_wait, self._busy_until - self.now)
            self.now, size = self._acks.popleft()
            self.window.note_ack(size, self.now)
            carried += size if self.now > end - seconds / 2 else 0
        return carried / (rate * seconds / 2), longest_wait

    def pause(self, seconds):
        while self._acks:
            self.now, size = self._acks.popleft()
            self.window.note_ack(size, self.now)
        self.now += seconds


@pytest.mark.parametrize("round_trip", [0.001, 0.08, 0.6])
@pytest.mark.parametrize("rate", [12_000, MIB, 10 * MIB])
def test_a_link_is_used_and_its_queue_stays_under_a_second(rate, round_trip):
    used, longest_wait = Link().fill(rate=rate, round_trip=round_trip, seconds=40)
    assert used > 0.9
    assert longest_wait < 1


def test_after_a_pause_the_speed_of_the_link_is_found_anew():
    link = Link()
    link.fill(rate=10 * MIB, round_trip=0.001, seconds=2)
    link.pause(1)
    _, longest_wait = link.fill(rate=12_000, round_trip=0.001, seconds=10)
    assert longest_wait < 1


def test_a_path_that_becomes_far_longer_is_still_used():
    link = Link()
    link.fill(rate=MIB, round_trip=0.001, seconds=2)
    used, _ = link.fill(rate=MIB, round_trip=0.8, seconds=40)
    assert used > 0.5  # the least window would use 0.005
