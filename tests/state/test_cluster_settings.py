"""The table of the settings for all nodes."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.errors import ConfigError, RemoteProtocolError
from swimring.state import ClusterSettings

changes = st.lists(
    st.tuples(
        st.sampled_from("xy"), st.sampled_from([None, 0, 1.5, "a"]), st.integers(1, 3), st.sampled_from([0.001, 9])
    ),
    max_size=4,
)


def values(table: ClusterSettings, now_ms: int = 0) -> dict[str, object]:
    return {name: entry.value for name, entry in table.in_force(now_ms).items()}


@pytest.mark.slow
@given(st.lists(changes, min_size=3, max_size=3))
def test_tables_merge_to_the_same_in_any_order_and_however_often(histories: list[list[tuple]]) -> None:
    tables = [ClusterSettings() for _ in histories]
    for origin, table, history in zip("aab", tables, histories, strict=True):  # one name in two lives
        for name, value, now, lasts in history:
            table.set(name, value, origin=origin, now_ms=now, lasts=lasts)
    checksums = set()
    for order in itertools.permutations(tables):
        merged = ClusterSettings()
        for table in (*order, order[0]):
            merged.merge(table.to_wire())
        checksums.add(merged.checksum)
    assert len(checksums) == 1


def test_a_change_wins_over_all_that_its_node_had_although_its_clock_is_behind() -> None:
    ahead, behind = ClusterSettings(), ClusterSettings()
    ahead.set("x", 1, origin="z", now_ms=5000)
    behind.merge(ahead.to_wire())
    behind.set("x", None, origin="a", now_ms=10)
    behind.merge(ahead.to_wire())
    ahead.merge(behind.to_wire())
    assert values(ahead) == values(behind) == {}


def test_a_full_table_refuses_a_setting_and_makes_room_of_those_that_have_ended() -> None:
    table = ClusterSettings()
    for number in range(15):
        table.set(f"{number:01000}", 1, origin="a", now_ms=0, lasts=1 if number < 2 else 60)
    before = table.checksum
    with pytest.raises(ConfigError, match="unset others first"):
        table.set("n" * 2000, 1, origin="a", now_ms=999)
    assert table.checksum == before
    table.set("n" * 2000, 1, origin="a", now_ms=1000)
    assert (len(values(table, 1000)), len(table.entries)) == (14, 15)
    assert f"{0:01000}" not in table.entries


@pytest.mark.parametrize(
    "wire",
    [
        [],
        {"x": 1},
        {"x": [1, "a", 1]},
        {"x": [-1, "a", 1, None]},
        {"x": [1, "a", [], None]},
        {"x" * 40_000: [1, "a", 1, None]},
    ],
    ids=range(6),
)
def test_a_malformed_table_changes_nothing(wire: object) -> None:
    table = ClusterSettings()
    with pytest.raises(RemoteProtocolError):
        table.merge({"good": [1, "a", 1, None], **wire} if isinstance(wire, dict) else wire)
    assert table.checksum == ""
