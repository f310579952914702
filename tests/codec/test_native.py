"""The codec in C returns and raises what the one in Python does, and leaves little to it."""

import math
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from uuid import UUID

import pytest

native = pytest.importorskip("swimring.codec._native", reason="there was no compiler when swimring was installed")

from swimring import mux  # noqa: E402
from swimring.codec import Serializer, cbor  # noqa: E402
from swimring.errors import LocalProtocolError, RemoteProtocolError  # noqa: E402
from tests.support.suite.tiers import all_but_first  # noqa: E402
from tests.support.wire.both_codecs import compare_codecs, outcome  # noqa: E402

NOW = datetime(2026, 5, 4, 3, 2, 1, 123456, UTC)
LINE = (Decimal("-19.90"), UUID(int=7), NOW, NOW.astimezone(timezone(timedelta(hours=2))))


@pytest.fixture
def in_python(monkeypatch):
    """The values and the bytes that the codec in Python gets. It gets None so that other threads can run."""
    found = []
    for function in cbor.encode, cbor.decode:
        monkeypatch.setattr(cbor, function.__name__, lambda one, real=function: found.append(one) or real(one))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("first", all_but_first(pytest.mark.release, range(0, 3000, 500)))
def test_both_codecs_agree_on_values_and_on_damaged_bytes(first):
    for seed in range(first, first + 500):
        compare_codecs(seed)


@pytest.mark.skipif(mux.FRAME_CODEC != "C", reason="the codec in C is turned off")
def test_large_messages_and_stored_values_with_tags_stay_in_c(in_python):
    lines = [LINE] * 1000
    serializer = Serializer(list[tuple[Decimal, UUID, datetime, datetime]])
    raw = serializer.dump(lines)
    assert serializer.load(raw) == lines
    assert mux.pack_reply(1, lines).endswith(raw)
    assert mux.pack_message({"ns": "s", "cmd": "c", "key": "k", "lines": lines})[-1].endswith(raw)
    assert not any(in_python)


def test_other_threads_get_their_turns_amid_a_large_value(in_python):
    native.decode(native.encode([Decimal(1)] * 10_240))
    assert in_python == [None] * len(in_python)
    assert len(in_python) >= 20


@pytest.mark.parametrize("rare", [2**70, -(2**64), math.inf, Decimal("1E+200"), {"a"}])
def test_python_gets_only_the_rare_item(rare, in_python):
    assert native.decode(native.encode([*LINE, rare])) == [*LINE, rare]
    assert list(filter(None, in_python)) == [rare, cbor.encode(rare)]


def test_many_rare_items_do_not_cost_a_call_each(in_python):
    assert native.decode(native.encode([2**70] * 5000)) == [2**70] * 5000
    assert len(in_python) < 200


@pytest.mark.parametrize(
    "text",
    ["2026-W19-1T03:02:01Z", "20260504T030201Z", "2026-05-04T24:00:00Z", "2026-02-30T03:02:01Z"]
    + [f"2026-05-04T03:02:01{end}" for end in ("", ",123456Z", "+02", "+02:00:01", "-00:00", "+00:00", "Z\0", "z")],
)
def test_times_of_other_forms_are_read_or_refused_alike(text):
    raw = b"\xc0" + cbor.encode(text)
    assert repr(outcome(native.decode, raw)) == repr(outcome(cbor.decode, raw))


@pytest.mark.parametrize("head", [b"\x81", b"\xa1\x60", b"\xc2", b"\xc4\x82", b"\xc4\x82\x00", b"\x9b\x7f", b"\x5b"])
def test_endless_nesting_and_false_lengths_are_refused(head):
    with pytest.raises(RemoteProtocolError):
        native.decode(head * 200_000 + b"\0")


def test_a_cycle_is_refused():
    cycle = []
    cycle.append({"again": (cycle,)})
    with pytest.raises(LocalProtocolError, match="nested deeper"):
        native.encode(cycle)


@pytest.mark.parametrize("container", [list, lambda items: dict(zip("ab", items, strict=True))])
def test_a_container_that_changes_while_it_is_written_gives_well_formed_bytes(container):
    class Emptying(tzinfo):
        def utcoffset(self, _time):
            value.clear()
            return timedelta(0)

    value = container([[NOW.replace(tzinfo=Emptying()), Decimal(1)], 2])
    assert cbor.decode(native.encode(value)) == value
