"""Where the copies of a key are kept if nodes name zones."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.ring import CIRCLE, HashRing, ring_seed

EMPTY = HashRing.build({}, seed=ring_seed("zones"), points=4)
layouts = st.dictionaries(st.sampled_from("abcdefg"), st.sampled_from("xyz"), min_size=1)


def ring_of(zones: dict[str, str]) -> HashRing:
    return EMPTY.with_nodes(dict.fromkeys(zones, 1), zones=zones)


@pytest.mark.slow
@given(layouts, st.integers(0, CIRCLE - 1))
def test_the_second_keeper_is_the_nearest_in_another_zone_and_the_others_follow_the_circle(
    zones: dict[str, str], position: int
) -> None:
    ring = ring_of(zones)
    circle = EMPTY.with_nodes(ring.nodes).owners_at(position, len(zones))
    elsewhere = [name for name in circle if zones[name] != zones[circle[0]]][:1]
    expected = tuple(dict.fromkeys((circle[0], *elsewhere, *circle)))
    for count in range(len(zones) + 2):
        assert ring.keepers_at(position, count) == expected[:count]
        assert ring.owners_at(position, count) == circle[:count]


@pytest.mark.parametrize("zones", [{}, {"a": "x", "b": "x"}, {"a": "x"}, {"a": "x", "b": ""}])
def test_a_ring_without_two_zones_or_with_a_node_outside_them_is_the_plain_ring(zones: dict[str, str]) -> None:
    plain = EMPTY.with_nodes({"a": 1, "b": 1})
    assert plain.with_nodes(plain.nodes, zones=zones) is plain


def test_zones_are_part_of_the_version_in_any_order() -> None:
    ring = ring_of({"a": "x", "b": "y", "c": "y"})
    same, moved = ring_of({"c": "y", "b": "y", "a": "x"}), ring_of({"a": "x", "b": "x", "c": "y"})
    assert (ring, ring.version) == (same, same.version)
    assert ring != moved
    assert len({ring.version, moved.version, EMPTY.with_nodes(ring.nodes).version}) == 3
    assert ring.without_node("b").zones == {"a": "x", "c": "y"}
    assert not ring.without_node("a").zones
