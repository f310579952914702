"""What the caller and the observers get of an incoming call, and what its answer waits for."""

from dataclasses import replace
from enum import Enum

import pytest
import trio
from trio.testing import memory_stream_pair

from swimring import Instrument, Reply
from swimring.calls import LEFT_UNCHANGED, ForwardedReply
from swimring.codec import encode, unpack
from swimring.errors import (
    DeadlineExceeded,
    HandlerFailed,
    InvalidRequest,
    Moved,
    NoSuchHandler,
    NotOwner,
    Overloaded,
    RemoteProtocolError,
)
from swimring.mux import (
    ITEMS,
    CallEnded,
    CallHeader,
    CallKind,
    EndArrived,
    FailureArrived,
    ReplyArrived,
    ResetArrived,
    ResetCode,
    Session,
    StreamsOffered,
    decode_failure,
    encode_fields,
    stream_ids,
)
from swimring.mux.error_records import STORED_BEFORE
from tests.support.calls.manual_peer import open_bench
from tests.support.calls.rpc_endpoints import PATIENT
from tests.support.simulation.awkward_outcomes import AnyAttribute, BadAmount, stray_cancellation


async def hang(incoming):
    incoming.begin()
    await trio.sleep_forever()


def failure_of(peer):
    (event,) = peer.got(FailureArrived)
    return decode_failure(event.body)


@pytest.mark.parametrize("header", [{}, {"attempt": 2, "forward": True, "turns": (5,)}, {"kind": CallKind.CAST}])
async def test_a_call_has_the_same_fields_on_the_fast_path_and_beside_it(autojump_clock, header):
    calls = []

    async def serve(incoming):
        calls.append(incoming)

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.ask(key="k", remaining=5, **header)
        await peer.talk()
        (call,) = calls
        assert (call.attempt, call.forward, call.turns) == (
            header.get("attempt", 0),
            "forward" in header,
            header.get("turns", ()),
        )
        assert (call.deadline - trio.current_time(), call.header.remaining) == pytest.approx((5, 5), abs=0.01)
        assert (call.message, call.body) == ({"ns": "s", "cmd": "c", "key": "k", "n": 1}, encode_fields({"n": 1}))
        assert (call.outcome, call.once_outcome, call.timing) == ("ok", 0, None)
        assert len(peer.got(CallEnded if "kind" in header else ReplyArrived)) == 1
        assert peer.connection.is_idle


@pytest.mark.parametrize(
    ("error", "begins", "name", "is_error", "is_logged"),
    [
        (NotOwner("elsewhere"), False, "NotOwner", False, False),
        (NotOwner("of an inner call"), True, "HandlerFailed", True, False),
        (NoSuchHandler("none"), False, "NoSuchHandler", True, False),
        (Overloaded("of an inner call"), True, "Overloaded", True, False),
        (KeyError(), True, "KeyError", True, True),
        (RemoteProtocolError("of the application"), True, "RemoteProtocolError", True, True),
    ],
)
async def test_an_error_is_a_refusal_only_before_the_handler_begins(
    autojump_clock, error, begins, name, is_error, is_logged
):
    async def serve(incoming):
        if begins:
            incoming.begin()
        await trio.sleep(2)
        raise error

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.ask()
        await peer.write()
        await trio.sleep(3)
        await peer.talk()
        assert failure_of(peer).maybe_executed == begins
        assert bench.reports.of["finished"] == [(name, 2)]
        assert bench.reports.of["errors"] == [name] * is_error
        assert bench.reports.of["failed"] == [type(error)] * is_logged


@pytest.mark.parametrize(("timed_out", "outcome"), [(False, "cancelled"), (True, "DeadlineExceeded")])
async def test_a_cancelled_call_is_confirmed_and_counted_by_the_reason_of_its_caller(
    autojump_clock, timed_out, outcome
):
    async with open_bench(hang) as bench:
        peer = await bench.accept()
        call_id = peer.ask()
        await peer.write()
        peer.session.cancel(call_id, range(0), "enough", timed_out=timed_out)
        await peer.talk()
        assert len(peer.got(CallEnded)) == 1
        assert bench.reports.of["finished"] == [(outcome, 0)]


@pytest.mark.parametrize(
    ("limits", "moved_to", "error", "seconds"),
    [
        ((), 8, DeadlineExceeded, 8),
        ((), 2, DeadlineExceeded, 4),
        ((6,), 4, DeadlineExceeded, 4),
        ((6, 7), 8, Overloaded, 6),
        ((3, 2), 8, Overloaded, 2),
    ],
)
async def test_a_caller_puts_its_deadline_off_up_to_the_earliest_limit_of_the_node(
    autojump_clock, limits, moved_to, error, seconds
):
    async def serve(incoming):
        for limit in limits:
            incoming.end_by(trio.current_time() + limit, Overloaded("its time is over"))
        await hang(incoming)

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        call_id = peer.ask(remaining=4)
        await peer.write()
        peer.session.move_deadline(call_id, moved_to)
        await peer.write()
        await trio.sleep(10)
        await peer.talk()
        assert bench.reports.of["finished"] == [(error.__name__, seconds)]
        assert failure_of(peer).maybe_executed


@pytest.mark.parametrize(
    ("kind", "end"), [(CallKind.REQUEST, ("cancelled", 0.25)), (CallKind.CAST, ("DeadlineExceeded", 4))]
)
async def test_only_a_cast_outlives_its_connection(autojump_clock, kind, end):
    async with open_bench(hang) as bench:
        peer = await bench.accept()
        peer.ask(kind=kind, remaining=4)
        await peer.write()
        await peer.stream.aclose()
        await trio.sleep(10)
        assert bench.reports.of["finished"] == [end]
        assert bench.reports.of["failed"] == [DeadlineExceeded] * (kind is CallKind.CAST)


async def test_after_a_stall_a_failure_waits_until_the_caller_has_timed_out(autojump_clock):
    stalls = []
    async with open_bench(hang, stalled_for=lambda _now: stalls.pop() if stalls else 0) as bench:
        peer = await bench.accept()
        await trio.sleep(1)
        stalls.append(0.5)
        peer.ask(remaining=2)
        await peer.write()
        await trio.sleep(0.125)  # the round trip of the question for the deadlines
        await peer.talk()
        await trio.sleep(1.6)
        assert bench.reports.of["finished"] == [("DeadlineExceeded", 2.125)]


@pytest.mark.parametrize("is_relayed", [False, True])
@pytest.mark.parametrize("excess", [0, 1])
async def test_an_answer_may_be_as_large_as_the_callers_limit(autojump_clock, is_relayed, excess):
    limit = 100_000
    value = bytes(limit - 5 + excess)  # CBOR adds 5 bytes

    async def serve(incoming):
        incoming.begin()
        return ForwardedReply(body=encode(value)) if is_relayed else value

    async with open_bench(serve) as bench:
        peer = await bench.accept(limits=replace(PATIENT, message=limit))
        peer.ask()
        await peer.talk()
        if excess:
            assert failure_of(peer).maybe_executed
        else:
            assert [unpack(event.body) for event in peer.got(ReplyArrived)] == [value]


@pytest.mark.parametrize(("forward", "hops"), [(True, 1), (True, 0), (False, 1)])
async def test_malformed_fields_end_the_connection_unless_the_peer_has_only_handed_them_on(
    autojump_clock, forward, hops
):
    async with open_bench() as bench:
        peer = await bench.accept()
        peer.ask(b"\xff", forward=forward, hops=hops)
        await peer.talk()
        assert peer.connection.open == bool(forward and hops)
        if peer.connection.open:
            assert (type(failure_of(peer)), failure_of(peer).maybe_executed) == (InvalidRequest, False)


@pytest.mark.parametrize("case", ["while it runs", "before it begins", "after their end"])
async def test_a_reset_of_the_items_stops_the_handler_unless_they_are_complete(autojump_clock, case):
    async with open_bench(hang) as bench:
        peer = await bench.accept()
        (items,) = stream_ids(peer.ask(streams=(ITEMS,)), 1)
        if case == "after their end":
            peer.session.finish(items)
        if case != "before it begins":
            await peer.write()
        peer.session.reset(items, ResetCode.CANCELLED, "enough")
        await peer.talk()
        assert bench.reports.of["finished"] == ([] if case == "after their end" else [("StreamReset", 0)])


async def test_a_failure_ends_the_items_in_order_and_resets_other_streams(autojump_clock):
    async def serve(incoming):
        raise KeyError

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        items, data = stream_ids(peer.ask(streams=(ITEMS, "data")), 2)
        await peer.talk()
        assert [event.stream_id for event in peer.got(EndArrived)] == [items]
        assert [event.code for event in peer.got(ResetArrived) if event.stream_id == data] == [ResetCode.FAILED]


@pytest.mark.parametrize(("then", "answer"), [("a stream ends", ReplyArrived), ("nothing ends", FailureArrived)])
async def test_an_answer_waits_for_places_while_other_streams_end(autojump_clock, then, answer):
    async def subscribe(stream):
        await trio.sleep_forever()

    async def serve(incoming):
        return Reply(None, dict.fromkeys("ab", subscribe))

    async with open_bench(serve) as bench:
        peer = await bench.accept(limits=replace(PATIENT, streams=3))
        for _ in range(2):
            call_id = peer.ask()
            await peer.talk()
        (offer,) = peer.got(StreamsOffered)
        if then == "a stream ends":
            peer.session.reset(offer.streams["a"], ResetCode.CANCELLED, "enough")
            await peer.talk()
        await trio.sleep(3)
        await peer.talk()
        assert peer.got(answer)[-1].call_id == call_id
        assert bench.pool.workers.waiting_bytes == 0


async def test_the_sources_of_an_answer_without_a_caller_are_closed(autojump_clock):
    source, _ = memory_stream_pair()

    async def serve(incoming):
        return Reply(None, {"data": source})

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.ask(kind=CallKind.CAST)
        await peer.talk()
        assert not peer.got(StreamsOffered)
        with pytest.raises(trio.ClosedResourceError):
            await source.send_all(b"x")


@pytest.mark.parametrize("has_handler", [True, False])
async def test_an_observer_of_phases_gets_the_details_of_a_call(autojump_clock, has_handler):
    timed = []

    class Timer(Instrument):
        def _call_timed(self, ns, cmd, kind, seconds, describe):
            timed.append(describe())

    async def serve(incoming):
        if has_handler:
            incoming.begin(declare=lambda _error: None)
        raise NoSuchHandler("none")

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.connection.owner.instruments.add(Timer())
        peer.ask()
        peer.session.request(CallHeader(ns="swimring", cmd="c"), encode_fields({}))  # a built-in command is not timed
        await peer.talk()
    (call,) = timed
    assert (call.has_handler, call.has_begun, call.has_span, call.is_saved_answer) == (
        has_handler,
        has_handler,
        False,
        False,
    )
    assert (type(call.error), call.outcome) == (NoSuchHandler, "HandlerFailed" if has_handler else "NoSuchHandler")


@pytest.mark.parametrize(("once_outcome", "executed"), [(0, False), (LEFT_UNCHANGED, False), (STORED_BEFORE, True)])
async def test_a_stored_error_counts_as_executed_although_no_handler_has_begun(autojump_clock, once_outcome, executed):
    async def serve(incoming):
        incoming.once_outcome = once_outcome
        raise Overloaded("refused")

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.ask()
        await peer.talk()
        assert failure_of(peer).maybe_executed == executed


@pytest.mark.parametrize(("remaining", "outcome"), [(0.4, "Overloaded"), (0.6, "ok")])
async def test_a_call_whose_time_may_have_passed_in_a_stall_is_refused(autojump_clock, remaining, outcome):
    async with open_bench(stalled_for=lambda _now: 0.5) as bench:
        peer = await bench.accept()
        await trio.sleep(1)
        peer.ask(remaining=remaining)
        await peer.talk()
        assert bench.reports.of["finished"] == [(outcome, 0.5)]


async def test_only_a_call_without_streams_ends_at_the_lifetime_of_calls(autojump_clock):
    async with open_bench(hang, limits=replace(PATIENT, call_lifetime=10)) as bench:
        peer = await bench.accept()
        peer.ask()
        peer.ask(streams=("data",))
        await peer.write()
        for _ in range(3):
            await trio.sleep(6)
            peer.connection.inbound.expire_old()
        assert bench.reports.of["finished"] == [("DeadlineExceeded", 12)]


async def failure_of_first_call(outcome, *, waits=True, limits=PATIENT):
    """Return what the caller gets if the handler raises or returns ``outcome``. The next call has to succeed."""
    outcomes = [1, outcome]

    async def serve(incoming):
        incoming.begin()
        if waits:
            await trio.lowlevel.checkpoint()
        if isinstance(outcomes[-1], BaseException):
            raise outcomes.pop()
        return outcomes.pop()

    async with open_bench(serve) as bench:
        peer = await bench.accept(limits=limits)
        for _ in range(2):
            peer.ask()
            await peer.talk()
        assert [unpack(event.body) for event in peer.got(ReplyArrived)] == [1]
        assert peer.connection.is_idle
        assert failure_of(peer).maybe_executed
        return failure_of(peer)


class Reason(str, Enum):  # noqa: UP042 - its `str` differs from its value
    TOO_LOW = "too low"


@pytest.mark.parametrize("reason", [ValueError("too low"), Reason.TOO_LOW])
async def test_the_reason_of_a_refusal_arrives_as_its_text(autojump_clock, reason):
    failure = await failure_of_first_call(InvalidRequest(reason))
    assert (type(failure), failure.reason) == (InvalidRequest, "too low")


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    "make",
    [
        lambda: Overloaded("busy", retry_after="30"),
        lambda: Overloaded("busy", retry_after=float("inf")),
        lambda: BadAmount(-1),
        AnyAttribute,
        lambda: Moved("elsewhere", records=(bytes(20_000),)),
    ],
)
async def test_an_error_that_cannot_be_encoded_fails_its_call_and_is_named(autojump_clock, make, waits):
    failure = await failure_of_first_call(make(), waits=waits, limits=replace(PATIENT, message=16 << 10))
    assert failure.type_name == "swimring.errors.LocalProtocolError"
    assert failure.message.startswith(type(make()).__name__)
    assert "in serve" in failure.frames


@pytest.mark.parametrize("waits", [False, True])
async def test_a_stray_cancellation_fails_its_call_with_a_hint(autojump_clock, waits):
    failure = await failure_of_first_call(stray_cancellation(), waits=waits)
    assert failure.type_name == "trio.Cancelled"
    assert "not cancelled" in failure.frames


@pytest.mark.parametrize("letter", ["x", "\N{GRINNING FACE}"])
@pytest.mark.parametrize("kind", [RuntimeError, InvalidRequest])
async def test_a_long_error_is_cut_to_the_limit_of_its_caller(autojump_clock, kind, letter):
    failure = await failure_of_first_call(kind(letter * 20_000), limits=replace(PATIENT, message=16 << 10))
    assert type(failure) is (HandlerFailed if kind is RuntimeError else kind)
    assert letter * 200 in failure.reason


@pytest.mark.parametrize("names", [["x" * 70], [""], ["caf\udce9"], [f"{number:036}" for number in range(400)]])
async def test_a_reply_with_a_wrong_stream_name_fails_its_call_and_closes_its_sources(autojump_clock, names):
    source, _ = memory_stream_pair()
    failure = await failure_of_first_call(Reply(None, dict.fromkeys(names, source)))
    assert failure.type_name == "swimring.errors.LocalProtocolError"
    assert "cannot be sent" not in failure.message  # it was refused before the offer had changed the session
    with pytest.raises(trio.ClosedResourceError):
        await source.send_all(b"x")


async def test_an_error_while_an_answer_is_sent_fails_only_that_call(autojump_clock, monkeypatch):
    monkeypatch.setattr(Session, "offer", lambda *_: 1 / 0)
    failure = await failure_of_first_call(Reply(None, {"data": b"x"}))
    assert "ZeroDivisionError" in failure.message


async def test_a_connection_that_can_send_no_answer_is_closed(autojump_clock, monkeypatch):
    async def serve(incoming):
        await trio.sleep(1)
        raise KeyError

    monkeypatch.setattr(Session, "fail", lambda *_: 1 / 0)
    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.ask()
        await peer.talk()
        await trio.sleep(2)
        assert peer.connection.ended.is_set()
        assert "ZeroDivisionError" in peer.connection.reason


async def test_a_declared_error_is_described_once(autojump_clock):
    described = []

    async def serve(incoming):
        incoming.begin(declare=lambda error: described.append(error) or ("KeyError", encode([1])))
        raise KeyError(1)

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.ask()
        await peer.talk()
    [failure] = peer.got(FailureArrived)
    assert decode_failure(failure.body).declared == ("KeyError", encode([1]))
    assert len(described) == 1
