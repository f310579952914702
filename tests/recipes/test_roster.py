"""Readers of a roster end with the same people as the roster, however far behind they are."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from swimring import Serializer
from swimring.recipes.presence import roster as module
from swimring.recipes.presence.attendance import AttendanceTable, Entry
from swimring.recipes.presence.roster import MAX_CHANGES, PART, Roster

NAMES = st.sampled_from("abcdef")
VALUES = st.none() | st.sampled_from([b"1", b"2"])


def read(source: Roster, reader: Roster, version: int | None) -> list[str]:
    """Bring ``reader`` up to date; return the names that have changed."""
    changed: list[str] = []
    for part in source.parts_since(version):
        changed += reader.take(part) or []
    return changed


@settings(max_examples=50)
@given(st.lists(st.tuples(NAMES, VALUES, st.booleans()), max_size=30))
def test_a_reader_follows_a_roster(steps: list[tuple[str, bytes | None, bool]]) -> None:
    source, reader, seen = Roster(), Roster(), None
    for name, payload, looks in steps:
        source.put(name, payload)
        if looks:
            before = dict(reader.people)
            changed = read(source, reader, seen)
            seen = source.version
            assert reader.people == source.people
            assert set(changed) == {name for name, _ in before.items() ^ reader.people.items()}


def test_a_reader_that_is_far_behind_gets_the_whole_roster() -> None:
    source, reader = Roster(), Roster()
    source.put("gone", b"")
    read(source, reader, None)
    seen = source.version
    source.put("gone", None)
    for number in range(MAX_CHANGES):
        source.put("ada", b"%d" % number)
    assert read(source, reader, seen) == ["gone", "ada"]


def test_a_large_roster_comes_in_parts_and_is_seen_when_it_is_complete() -> None:
    source, reader = Roster(), Roster()
    for number in range(10):
        source.put(f"{number}", bytes(PART // 4))
    first, *others = source.parts_since(None)
    assert reader.take(first) is None
    assert reader.people == {}
    assert [reader.take(part) is None for part in others] == [True] * (len(others) - 1) + [False]
    assert reader.people == source.people
    assert module.PART < 512 * 1024


def test_a_person_of_a_stream_that_broke_midway_is_not_shown_by_the_next_one() -> None:
    source, reader = Roster(), Roster()
    for name in ("gone", "ada", "bob"):
        source.put(name, bytes(PART))
    first, *_ = source.parts_since(None)
    reader.take(first)
    source.put("gone", None)
    assert read(source, reader, None) == ["ada", "bob"]


def test_an_entry_counts_at_least_the_bytes_that_it_takes() -> None:
    entry = Entry("0123456789abcdef/1", "\N{BANANA}" * 1_000, "\N{BANANA}" * 1_000, b"1")
    assert entry.size >= len(Serializer(dict[str, Entry]).dump({entry.id: entry}))


def test_a_person_with_two_blocks_is_gone_when_both_have_ended() -> None:
    table = AttendanceTable({})
    assert table.put(Entry("x/1", "lobby", "ada", b"old"))
    assert table.put(Entry("y/1", "lobby", "ada", b"new"))
    assert table.rosters["lobby"].people == {"ada": b"new"}
    assert table.put(Entry("y/1", "lobby", "ada"))
    assert table.rosters["lobby"].people == {"ada": b"old"}
    assert not table.drop("x", but={"x/1"})
    assert table.drop("x")
    assert (table.rosters, table.entries, table.size) == ({}, {}, 0)
    assert not table.put(Entry("x/1", "lobby", "ada"))
