"""Errors as records and back: every class, the tree, the caps."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from swimring.codec import decode, encode
from swimring.errors import (
    Blocked,
    CallError,
    CircuitOpen,
    ConnectionLost,
    DeadlineExceeded,
    HandlerFailed,
    Moved,
    NotOwner,
    Overloaded,
    RemoteProtocolError,
    StateMemoryFull,
    StreamLost,
    StreamReset,
    TooManyStreams,
    Unreachable,
)
from swimring.mux import decode_failure, encode_failure
from swimring.mux.error_records import CODES, MAX_ARGUMENTS, MAX_DEPTH, MAX_NODES, MAX_TEXT


def travelled(error: Exception, *, executed: bool = False) -> CallError:
    return decode_failure(encode_failure(error, executed=executed), key="k", owner="o")


@pytest.mark.parametrize(
    "kind", [kind for kind in CODES if kind not in (StreamLost, StreamReset, HandlerFailed, Moved)]
)
def test_a_call_error_keeps_its_class(kind: type[CallError]) -> None:
    arrived = travelled(kind("why", retry_after=1.5))
    assert type(arrived) is kind
    assert (arrived.reason, arrived.retry_after, arrived.key, arrived.owner) == ("why", 1.5, "k", "o")
    assert arrived.maybe_executed == kind.default_maybe_executed


def test_a_lack_of_state_memory_keeps_its_class_and_is_overloaded_for_callers_that_do_not_know_it() -> None:
    assert type(travelled(StateMemoryFull("why"))) is StateMemoryFull
    assert type(travelled(TooManyStreams("why"))) is TooManyStreams
    record = encode_failure(StateMemoryFull("why"), executed=False)
    assert decode(record) == [2, "why", False, None, ["state memory"], 0, None]
    assert type(decode_failure(encode([2, "why", False, None, ["another cause"]]))) is Overloaded


def test_an_error_keeps_its_numbers_and_records() -> None:
    lost, reset = travelled(StreamLost("why", offset=7)), travelled(StreamReset("why", code=2))
    moved = travelled(Moved("why", records=([1, "two"],)))
    assert isinstance(lost, StreamLost)
    assert isinstance(reset, StreamReset)
    assert isinstance(moved, Moved)
    assert (lost.offset, reset.code, moved.records) == (7, 2, ([1, "two"],))


def test_an_error_after_the_begin_of_the_handler_is_maybe_executed() -> None:
    assert not travelled(Unreachable("behind")).maybe_executed
    assert travelled(Unreachable("behind"), executed=True).maybe_executed
    assert not travelled(DeadlineExceeded("spent", maybe_executed=False)).maybe_executed


def test_a_subclass_is_sent_as_its_nearest_known_base() -> None:
    class Quota(Overloaded):
        pass

    assert type(travelled(Quota("too much"))) is Overloaded


def test_records_that_cannot_be_encoded_are_left_out() -> None:
    arrived = travelled(Moved("why", records=(object(),)))
    assert isinstance(arrived, NotOwner)
    assert isinstance(arrived, Moved)
    assert arrived.records == ()


def test_an_exception_is_a_tree_of_names_texts_and_frames() -> None:
    try:
        try:
            raise KeyError("inner")
        except KeyError as inner:
            raise ExceptionGroup("outer", [ValueError("one"), TypeError("two")]) from inner
    except ExceptionGroup as error:
        arrived = travelled(error)
    assert isinstance(arrived, HandlerFailed)
    assert (arrived.type_name, arrived.message) == ("ExceptionGroup", "outer")
    assert "test_error_records.py" in arrived.frames
    assert str(Path.cwd()) not in arrived.frames
    assert arrived.remote_cause is not None
    assert arrived.remote_cause.type_name == "KeyError"
    assert [member.message for member in arrived.members] == ["one", "two"]
    assert str(travelled(arrived)) == str(arrived)


def test_an_entry_of_the_search_path_that_is_no_text_hides_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [Path.cwd()])
    try:
        raise KeyError("x")
    except KeyError as error:
        arrived = travelled(error)
    assert isinstance(arrived, HandlerFailed)
    assert arrived.frames.startswith("tests/mux/test_error_records.py:")


def test_a_suppressed_context_is_not_sent() -> None:
    try:
        try:
            raise KeyError("secret")
        except KeyError:
            raise ValueError("public") from None
    except ValueError as error:
        arrived = travelled(error)
    assert isinstance(arrived, HandlerFailed)
    assert arrived.remote_cause is None


def nodes(error: HandlerFailed) -> int:
    causes = nodes(error.remote_cause) if error.remote_cause else 0
    return 1 + causes + sum(map(nodes, error.members))


def depth(error: HandlerFailed) -> int:
    below = [*error.members, *([error.remote_cause] if error.remote_cause else [])]
    return 1 + max(map(depth, below), default=0)


def test_deep_wide_and_long_errors_are_capped() -> None:
    deep: Exception = ValueError("end")
    for _ in range(50):
        deep = ExceptionGroup("deep", [deep])
    wide = ExceptionGroup("wide", [ValueError("x" * 1000) for _ in range(500)])
    for error in (deep, wide, ValueError("x" * 10**6)):
        record = encode_failure(error, executed=True)
        arrived = decode_failure(record)
        assert isinstance(arrived, HandlerFailed)
        assert nodes(arrived) <= MAX_NODES
        assert depth(arrived) <= MAX_DEPTH
        assert len(record) < MAX_TEXT + 64 * 64


def test_a_cycle_of_causes_is_cut() -> None:
    one, two = ValueError("one"), ValueError("two")
    one.__cause__, two.__cause__ = two, one
    arrived = travelled(one)
    assert isinstance(arrived, HandlerFailed)
    assert depth(arrived) <= MAX_DEPTH


@pytest.mark.parametrize("error", [RuntimeError, SystemExit, GeneratorExit])
def test_an_error_whose_text_raises_is_sent(error: type[BaseException]) -> None:
    class Broken(Exception):
        def __str__(self) -> str:
            raise error

    arrived = travelled(Broken())
    assert "its __str__ raised" in str(arrived)
    assert "\\udc80" in str(travelled(ValueError("\udc80")))


def test_an_unknown_code_is_a_failure_of_the_handler() -> None:
    arrived = decode_failure(encode([99, "from the future", True, None, None, "more"]))
    assert isinstance(arrived, HandlerFailed)
    assert arrived.message == "from the future"


@pytest.mark.parametrize(
    "record",
    [
        [],
        [1],
        ["1", "why", False, None],
        [1, 2, False, None],
        [1, "why", 0, None],
        [1, "why", False, "soon"],
        [9, "why", True, None, -1],
        [9, "why", True, None, "x"],
        [13, "", True, None, None],
        [13, "", True, None, ["T", "m", "f", None]],
        [13, "", True, None, ["T", "m", "f", 7, []]],
        [13, "", True, None, ["T", "m", "f", None, [["T", "m", "f", None, []]] * 64]],
    ],
)
def test_a_malformed_record_is_refused(record: list[object]) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_failure(encode(record))


# ------------------------------------------------------------------------------------------------------ declared errors


def declare(error: BaseException) -> tuple[str, bytes] | None:
    return (type(error).__name__, encode(list(error.args))) if isinstance(error, (KeyError, ValueError)) else None


GOLDEN = bytes.fromhex(
    "850d60f5f6"  # HandlerFailed, no reason, maybe executed, no retry after
    "86"  # a group: six items
    "6e457863657074696f6e47726f7570 6474776f73 60 f6"  # ExceptionGroup, "twos", no frames, no cause
    "82"  # its members
    "86 6a56616c75654572726f72 61 76 60 f6 80 82 6a56616c75654572726f72 43 816176"  # ValueError: v, declared
    "85 6954797065 4572726f72 61 74 60 f6 80"  # TypeError: t, not declared
    "82 6e457863657074696f6e47726f7570 40"  # how to raise the group
)


def test_the_bytes_of_a_tree() -> None:
    error = ExceptionGroup("twos", [ValueError("v"), TypeError("t")])
    assert encode_failure(error, executed=True, declare=declare) == GOLDEN
    arrived = decode_failure(GOLDEN, key="k", owner="o")
    assert isinstance(arrived, HandlerFailed)
    assert arrived.declared == ("ExceptionGroup", b"")
    assert [member.declared for member in arrived.members] == [("ValueError", encode(["v"])), None]


def test_a_tree_without_its_optional_items_is_read() -> None:
    arrived = decode_failure(encode([13, "", True, None, ["T", "m", "f", None, []]]), key="k", owner="o")
    assert isinstance(arrived, HandlerFailed)
    assert (arrived.declared, arrived.node, arrived.key) == (None, "o", "k")


def test_a_forwarded_error_keeps_its_node_and_key_but_not_its_declared_type() -> None:
    far = decode_failure(encode_failure(ValueError("v"), executed=True, declare=declare), key=b"far", owner="c")
    near = decode_failure(encode_failure(far, executed=True, declare=declare), key="near", owner="b")
    assert isinstance(near, HandlerFailed)
    assert (near.owner, near.node, near.key, near.declared) == ("b", "c", b"far", None)
    assert "owner=b" in str(near)
    assert "node=c" in str(near)


def test_cancellations_and_exits_are_never_sent_even_as_a_cause() -> None:
    try:
        try:
            raise KeyboardInterrupt
        except KeyboardInterrupt:
            raise ValueError("while cleaning up")  # noqa: B904 - the context is the point
    except ValueError as error:
        arrived = travelled(error)
    assert isinstance(arrived, HandlerFailed)
    assert arrived.remote_cause is None


def test_an_error_keeps_its_class_up_to_64_kib_and_the_log_says_why_a_larger_one_does_not(caplog) -> None:
    for length, there in [(18_000, True), (MAX_ARGUMENTS - 4, True), (MAX_ARGUMENTS - 3, False)]:
        arrived = decode_failure(encode_failure(ValueError("x" * length), executed=True, declare=declare))
        assert isinstance(arrived, HandlerFailed)
        assert (arrived.declared is not None) == there
        assert ("its arguments have 65537 bytes" in caplog.text) != there
    many = ExceptionGroup("many", [ValueError("x" * 30_000) for _ in range(20)])
    record = encode_failure(many, executed=True, declare=declare)
    assert len(record) < MAX_TEXT + MAX_ARGUMENTS + 64 * 64


def test_frames_are_part_of_a_traceback_and_the_cause_is_the_cause() -> None:
    try:
        try:
            raise KeyError("inner")
        except KeyError as inner:
            raise ValueError("outer") from inner
    except ValueError as error:
        arrived = travelled(error)
    assert "test_error_records.py" in "".join(arrived.__notes__)
    assert isinstance(arrived, HandlerFailed)
    assert arrived.__cause__ is arrived.remote_cause is not None


@pytest.mark.parametrize(
    "grown",
    [[5], [["E"]], [[5, b""]], [["E", "text"]], [None, 5], [None, None, 5], [None, "n", ["k"]]],
)
def test_a_malformed_optional_item_of_a_tree_is_refused(grown: list[object]) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_failure(encode([13, "", True, None, ["T", "m", "f", None, [], *grown]]))


def test_unknown_items_of_a_tree_are_ignored() -> None:
    arrived = decode_failure(encode([13, "", True, None, ["T", "m", "f", None, [], ["E", b"", 1], "n", "k", 5, 6]]))
    assert isinstance(arrived, HandlerFailed)
    assert (arrived.declared, arrived.node, arrived.key) == (("E", b""), "n", "k")


def test_a_lost_connection_names_the_node_that_was_lost() -> None:
    error = ConnectionLost("gone")
    error.lost_node = "n1", 7, True
    read = travelled(error)
    assert isinstance(read, ConnectionLost)
    assert read.lost_node == ("n1", 7, True)


@pytest.mark.parametrize(
    ("kind", "limit"),
    [
        *((Overloaded, one) for one in ("load", "key", "handler", "rate")),
        (Blocked, "blocked"),
        (CircuitOpen, "breaker"),
    ],
)
def test_a_limit_travels_as_the_cause_of_overloaded_which_older_callers_know(kind, limit) -> None:
    error = kind("too much", retry_after=0.5)
    error.limit = limit
    record = encode_failure(error, executed=False)
    assert decode(record) == [2, "too much", False, 500, [limit], 0, None]
    arrived = decode_failure(record)
    assert (type(arrived), arrived.limit, arrived.retry_after) == (kind, limit, 0.5)


def test_the_bases_of_a_declared_error_are_bounded_and_malformed_ones_are_ignored():
    bases = [("Large", b"x" * 20_000), *((f"Base{number}", b"") for number in range(20))]
    record = encode_failure(Exception(), executed=True, declare=lambda _error: ("Own", b"", False, bases))
    assert decode_failure(record)._declared_bases == tuple(bases[1:8])
    for malformed in 5, [5], [["Base"]], [[b"", "Base"]]:
        failed = decode_failure(encode([13, "", True, None, ["Own", "", "", None, [], ["Own", b"", False, malformed]]]))
        assert (failed.declared, failed._declared_bases) == (("Own", b""), ())


def bad_rows(count):
    rows = [ValueError(f"row {number} " + "x" * 400) for number in range(count)]
    for row in rows:
        row.__cause__ = KeyError("amount")
    return rows


def with_cause(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize(
    "shape",
    [
        lambda disk: ExceptionGroup("rows", [*bad_rows(100), disk]),
        lambda disk: ExceptionGroup("all", [ExceptionGroup("rows", bad_rows(100)), disk]),
        lambda disk: ExceptionGroup("all", [*bad_rows(100), ExceptionGroup("rows", [*bad_rows(100), disk])]),
        lambda disk: ExceptionGroup("rows", [ValueError("x" * 10**5), disk]),
        lambda disk: with_cause(ExceptionGroup("rows", [*bad_rows(9), disk]), ExceptionGroup("first", bad_rows(100))),
        lambda disk: with_cause(RuntimeError(), ExceptionGroup("rows", [*bad_rows(100), disk])),
    ],
)
def test_a_large_group_keeps_an_error_of_each_class_with_its_cause(shape, hops):
    arrived = shape(with_cause(OSError("no space"), EOFError()))
    for _ in range(hops):
        arrived = travelled(arrived)
    [disk] = [one for one in arrived.walk() if one.type_name == "OSError"]
    assert disk.remote_cause.type_name == "EOFError"


def test_a_large_group_keeps_its_cause_and_its_order_and_counts_what_is_left_out():
    members = [*(ValueError(number) for number in range(99)), OSError(99)]
    arrived = travelled(with_cause(ExceptionGroup("rows", members), ConnectionError("down")))
    assert arrived.remote_cause.message == "down"
    assert [int(member.message) for member in arrived.members] == [*range(61), 99]
    assert arrived.message == "rows [38 of 100 errors left out]"


def test_members_go_before_their_causes_and_a_whole_group_keeps_its_text():
    arrived = travelled(with_cause(ExceptionGroup("rows", bad_rows(40)), ExceptionGroup("first", bad_rows(40))))
    assert (arrived.message, len(arrived.members)) == ("rows", 40)


def test_a_declared_error_keeps_its_type_in_a_record_that_is_cut_to_a_limit():
    members = [ValueError("\N{GRINNING FACE}" * 10_000) for _ in range(100)]
    record = encode_failure(
        ExceptionGroup("", members), executed=True, declare=lambda _: ("Declared", bytes(50)), limit=16 << 10
    )
    assert len(record) <= 16 << 10
    assert {member.declared for member in decode_failure(record).members} == {("Declared", bytes(50))}
