from __future__ import annotations

import re
import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import InvalidRequest
from swimring.errors import ConfigError
from swimring.patterns import Match, Order, Pattern, Router

if TYPE_CHECKING:
    from collections.abc import Mapping


def router_of(*patterns: str | Mapping[str, object]) -> Router[int]:
    router = Router[int]()
    for number, pattern in enumerate(patterns):
        router.add(pattern, number)
    return router


def won(router: Router[int], message: dict[str, object]) -> int | None:
    match = router.lookup(message)
    return match.handler if match else None


def handlers(router: Router[int], message: dict[str, object]) -> list[int]:
    return [match.handler for match in router.matches(message)]


def test_a_look_up_without_a_match_is_none() -> None:
    assert won(router_of(), {"cmd": "x"}) is None
    assert won(router_of("put"), {"cmd": "get"}) is None
    assert won(router_of("put"), {}) is None


def test_falsy_handlers_are_handlers() -> None:
    router = Router[object]()
    router.add("zero", 0)
    match = router.lookup({"cmd": "zero"})
    assert match == Match(pattern=Pattern("zero"), handler=0)


def test_a_command_does_not_match_its_prefix() -> None:
    router = router_of("add1", "add10")
    assert won(router, {"cmd": "add10"}) == 1


@pytest.mark.parametrize("cmd", ["toString", "constructor", "__proto__", "valueOf", "__hash__"])
def test_attribute_names_match_no_pattern(cmd: str) -> None:
    router = router_of("put", {"cmd": re.compile("^p")})
    assert won(router, {"cmd": cmd, "ns": cmd}) is None
    assert router.nearest({"cmd": cmd, "ns": cmd}) is not None


@pytest.mark.parametrize("odd", [None, 1, True, b"put", ["put"], {"put": 1}, float("nan")])
def test_a_namespace_or_command_of_another_type_matches_nothing(odd: object) -> None:
    router = router_of("ns:kv,cmd:put", "put", {"x": 1})
    assert won(router, {"ns": odd, "cmd": odd}) is None
    assert router.nearest({"ns": odd, "cmd": odd}) is not None


def test_the_most_specific_pattern_wins() -> None:
    router = router_of(
        {},
        {"cmd": re.compile("p")},
        {"cmd": "put"},
        {"ns": "kv"},
        {"ns": "kv", "cmd": str},
        {"ns": "kv", "cmd": "put"},
        {"ns": re.compile("k"), "cmd": "put", "x": ...},
        {"ns": "kv", "cmd": "put", "x": int},
        {"ns": "kv", "cmd": "put", "x": 1},
    )
    assert handlers(router, {"ns": "kv", "cmd": "put", "x": 1}) == [8, 7, 6, 5, 4, 2, 3, 1, 0]
    assert won(router, {"ns": "kv", "cmd": "put", "x": 2}) == 7
    assert won(router, {"ns": "kv", "cmd": "put", "x": True}) == 6
    assert won(router, {"ns": "kv", "cmd": "put"}) == 5
    assert won(router, {"ns": "kv", "cmd": "drop"}) == 4
    assert won(router, {"cmd": "putt"}) == 1
    assert won(router, {"anything": "else"}) == 0


def test_of_equally_specific_patterns_the_first_registered_wins() -> None:
    router = router_of({"a": 1}, {"b": 1}, {"a": 1})
    assert handlers(router, {"a": 1, "b": 1}) == [0, 1, 2]
    router = router_of({"b": 1}, {"a": 1})
    assert won(router, {"a": 1, "b": 1}) == 0


def test_the_pattern_with_the_most_fields_wins_among_overlapping_ones() -> None:
    # Where bloomrun answers with the pattern of one field.
    router = router_of({"a": 1, "x": 1, "y": 1, "z": 1}, {"a": 1}, {"b": 1, "c": 1})
    assert won(router, {"a": 1, "b": 1, "c": 1}) == 2


def test_regular_expressions_only_compete_by_their_number_of_fields() -> None:
    router = router_of(
        {"role": "location", "cmd": "find"},
        {"role": re.compile("loc"), "cmd": re.compile("fi"), "count": re.compile("tr")},
    )
    assert won(router, {"role": "location", "cmd": "find", "count": "true"}) == 1
    assert won(router, {"role": "location", "cmd": "find"}) == 0


def test_remove_affects_equal_patterns_only() -> None:
    router = router_of("put", {"cmd": "put", "x": 1}, "put", {"cmd": re.compile("put")}, "get")
    assert router.remove("put") == 2
    assert [match.handler for match in router] == [1, 3, 4]
    assert won(router, {"cmd": "put"}) == 3
    assert won(router, {"cmd": "put", "x": 1}) == 1
    assert router.remove({"cmd": re.compile("put")}) == 1
    assert won(router, {"cmd": "put"}) is None
    assert router.remove("never there") == 0
    assert len(router) == 2


def test_removing_with_a_handler_leaves_the_others() -> None:
    router = router_of("put", "put")
    assert router.remove("put", 0) == 1
    assert won(router, {"cmd": "put"}) == 1
    assert router.remove("put", 0) == 0


def test_patterns_can_be_removed_while_iterating() -> None:
    router = router_of(*({"n": number} for number in range(17)))
    for match in router:
        router.remove(match.pattern)
    assert len(router) == 0
    assert list(router) == []


def test_in_insertion_order_the_first_matching_pattern_wins() -> None:
    router = Router[int](Order.INSERTION)
    patterns: list[dict[str, object]] = [{"a": 1, "z": 9}, {"b": 2}, {}, {"a": 1}, {"a": 1, "b": 2}, {"b": ...}]
    for number, pattern in enumerate(patterns):
        router.add(pattern, number)
    assert handlers(router, {"a": 1, "b": 2}) == [1, 2, 3, 4, 5]
    assert won(router, {"a": 1}) == 2


def test_iterating_over_matches_ignores_later_changes() -> None:
    router = router_of({"a": 1}, {"a": 1}, {"a": ...})
    walk = router.matches({"a": 1})
    seen = [next(walk).handler]
    router.remove({"a": 1})
    router.add({"a": 1, "b": ...}, 7)
    router.add({"a": 1}, 8)
    assert [*seen, *(match.handler for match in walk)] == [0, 1, 2]
    assert handlers(router, {"a": 1, "b": 0}) == [7, 8, 2]


def test_matches_are_computed_lazily() -> None:
    asked: list[object] = []

    def yes(value: object) -> bool:
        asked.append(value)
        return True

    router = router_of(*({"a": yes} for _ in range(5)))
    walk = router.matches({"a": 1})
    assert asked == []
    next(walk)
    assert asked == [1]


def test_an_invalid_pattern_is_refused() -> None:
    with pytest.raises(ConfigError):
        router_of({"x": [1]})


@pytest.mark.parametrize(
    ("message", "nearest"),
    [
        ({"ns": "kv", "cmd": "putt"}, {"ns": "kv", "cmd": "put"}),
        ({"ns": "kvs", "cmd": "get"}, {"ns": "kv", "cmd": "get"}),
        ({"ns": "kv", "cmd": "scan", "from": "x"}, {"ns": "kv", "cmd": "scan", "from": int}),
        ({"cmd": "gret"}, {"cmd": "greet"}),
        ({"cmd": "g" * 10_000_000}, {"cmd": "greet"}),
    ],
)
def test_the_nearest_pattern_has_the_fewest_differences(message: dict[str, object], nearest: dict[str, object]) -> None:
    router = router_of(
        "ns:kv,cmd:get", "ns:kv,cmd:put", {"ns": "kv", "cmd": "scan", "from": int}, {"cmd": "greet"}, "ns:chat,cmd:say"
    )
    assert router.lookup(message) is None
    assert router.nearest(message) == Pattern(nearest)


def test_an_empty_router_has_no_nearest_pattern() -> None:
    assert router_of().nearest({"cmd": "x"}) is None


class Counting(dict[str, object]):
    """A message that counts how often its field is asked for."""

    asked = 0

    def __getitem__(self, name: str) -> object:
        self.asked += name == "x"
        return super().__getitem__(name)


@pytest.mark.parametrize("others", [0, 1000])
def test_a_lookup_tries_only_the_patterns_of_its_namespace_and_command(others: int) -> None:
    router = router_of(*({"ns": f"s{number}", "cmd": f"c{number}", "x": 1} for number in range(others)))
    router.add({"ns": "kv", "cmd": "put", "x": 1}, -1)
    router.add({"ns": "kv", "x": 1}, -2)
    message = Counting(ns="kv", cmd="put", x=2)
    assert won(router, message) is None
    assert message.asked == 2


@pytest.mark.parametrize("others", [0, 1000])
def test_a_look_up_tries_only_patterns_indexed_by_its_literals(others: int) -> None:
    router = router_of(*({"ns": "kv", "cmd": "put", "kind": number, "x": 1} for number in range(others)))
    router.add({"ns": "kv", "cmd": "put", "kind": "last", "x": 1}, -1)
    message = Counting(ns="kv", cmd="put", kind="last", x=2)
    assert won(router, message) is None
    assert message.asked <= 2


def test_the_cost_of_a_look_up_depends_on_the_fields_of_the_message() -> None:
    router = router_of(*({f"f{number}": 1} for number in range(1000)))
    assert won(router, {"f7": 1, "f8": True}) == 7
    assert won(router, {"f7": [1], "f8": {}, "g": 1}) is None


fields = st.dictionaries(
    st.sampled_from(["ns", "cmd", "a"]), st.sampled_from(["p", "q", 1, True, None, ..., str, int, {"b": 1}])
)
values = st.dictionaries(st.sampled_from(["ns", "cmd", "a"]), st.sampled_from(["p", "q", 1, True, None, {"b": 1}]))


@pytest.mark.slow
@given(st.lists(fields, max_size=12), values, st.sampled_from(Order))
def test_the_index_gives_the_same_matches_as_trying_every_pattern(
    patterns: list[dict[str, object]], message: dict[str, object], order: Order
) -> None:
    by_trying = [number for number, pattern in enumerate(patterns) if Pattern(pattern).matches(message)]
    if order is Order.DEPTH:
        by_trying.sort(key=lambda number: [-rank for rank in Pattern(patterns[number]).specificity])
    router = Router[int](order)
    for number, pattern in enumerate(patterns):
        router.add(pattern, number)
    assert handlers(router, message) == by_trying
    assert won(router, message) == (by_trying[0] if by_trying else None)


@pytest.mark.slow
@given(st.lists(fields, max_size=12), st.lists(fields, max_size=4), values)
def test_removed_patterns_leave_nothing_in_the_index(
    patterns: list[dict[str, object]], removed: list[dict[str, object]], message: dict[str, object]
) -> None:
    router = router_of(*patterns, *removed)
    for pattern in removed:
        router.remove(pattern)
    gone = [Pattern(pattern) for pattern in removed]
    left = [number for number, pattern in enumerate(patterns) if Pattern(pattern) not in gone]
    assert [match.handler for match in router] == left
    assert set(handlers(router, message)) <= set(left)


@pytest.mark.parametrize("condition", [lambda number: f"c{number}", lambda number: re.compile(f"c{number}")])
def test_the_cost_of_a_registration_does_not_grow_with_the_number_of_patterns(condition: Any) -> None:
    def calls(count: int) -> int:
        """Count the function calls that the second half of ``count`` registrations makes."""
        patterns = [Pattern({"ns": "many", "cmd": condition(number)}) for number in range(count)]
        router, found = router_of(*patterns[: count // 2]), Counter[str]()
        sys.setprofile(lambda _frame, event, _argument: found.update([event]))
        try:
            for pattern in patterns[count // 2 :]:
                router.add(pattern, 0)
        finally:
            sys.setprofile(None)
        return found["call"]

    assert calls(800) < 10 * calls(100)


@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize(
    ("predicate", "warnings"),
    [
        (lambda order: order.startswith("x"), 0),
        (lambda order: order["total"] > LIMIT, 1),  # noqa: F821 - the mistake
        (lambda order: order["missing"], 0),
        (lambda order: order["total"].startswith("x"), 0),
    ],
    ids=["method of a text", "undefined name", "missing field", "other type"],
)
def test_a_predicate_that_raises_rejects_and_is_warned_of_once_if_it_has_a_mistake(predicate, warnings, caplog):
    pattern = Pattern({"order": predicate})
    assert not any(pattern.matches({"order": {"total": 5000}}) for _ in range(3))
    assert [record.event for record in caplog.records] == ["pattern.mistaken"] * warnings


def test_a_predicate_that_reads_an_entry_as_an_attribute_fails_the_call_with_its_remedy():
    message = {"order": {"total": 5000}}
    with pytest.raises(InvalidRequest, match=r"write value\['total'\]"):
        Pattern({"order": lambda order: order.total > 1000}).matches(message)
    assert Pattern({"order": lambda order: order["total"] > 1000}).matches(message)


def test_a_predicate_that_exits_rejects_the_value() -> None:
    router = router_of({"cmd": lambda _value: sys.exit(2)}, "ns:kv")
    assert won(router, {"cmd": "x", "ns": "kv"}) == 1
