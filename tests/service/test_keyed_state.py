"""What a service says about its keys, and a handler with state in a unit test."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, NotRequired, TypedDict, cast

import pytest

from swimring.errors import ConfigError, LocalProtocolError
from swimring.service import Request, Service, StateOptions

if TYPE_CHECKING:
    from collections.abc import Iterable

    from swimring.service import NodeView
    from swimring.service.keys.keyed_state import KeyPattern


@dataclass
class Count:
    value: int = 0


async def test_a_unit_test_calls_a_handler_with_a_state() -> None:
    app = Service("counter")
    counters = app.own_keys(Count, replicas=0)

    @app.on("add", once=False)
    async def add(request: Request, by: int) -> int:
        own = counters.of(request)
        own.state.value += by
        await own.checkpoint()
        return own.state.value

    own = counters.opened(Count(3), key="k")
    assert await add(Request(node=cast("NodeView", None), own=own), 4) == 7
    assert own.state == Count(7)


def test_a_call_without_a_key_has_no_state() -> None:
    counters = Service("counter").own_keys(Count, replicas=0)
    with pytest.raises(ConfigError, match="without a key") as caught:
        counters.of(Request(node=cast("NodeView", None)))
    assert caught.value.setting == "key of the call to counter"


@pytest.mark.parametrize("keys", [..., "total", re.compile("^room:")])
def test_a_key_has_one_kind_of_state(keys: KeyPattern) -> None:
    app = Service("counter")
    app.own_keys(Count, keys=keys, replicas=0)
    with pytest.raises(ConfigError, match="one kind of state"):
        app.own_keys(Count, keys=keys, replicas=0)


@pytest.mark.parametrize(
    ("order", "found"),
    [
        ("depth", {"total": "literal", "room:1": "regex", "room:vip": "regex", "vip": "predicate", "x": "all"}),
        ("insertion", dict.fromkeys(("total", "room:1", "room:vip", "vip", "x"), "all")),
    ],
)
def test_the_order_of_the_service_decides_between_states_of_a_key(order: str, found: dict[str, str]) -> None:
    app = Service("counter", order=order)
    kinds = {
        app.own_keys(Count, replicas=0): "all",
        app.own_keys(Count, keys=lambda key: key.endswith("vip"), replicas=0): "predicate",
        app.own_keys(Count, keys=re.compile("^room:"), replicas=0): "regex",
        app.own_keys(Count, keys="total", replicas=0): "literal",
    }
    for key, kind in found.items():
        for same in (key, key.encode()):
            owned = app.owned.find(same)
            assert owned is not None
            assert kinds[owned] == kind


def test_a_key_that_no_pattern_matches_has_no_state() -> None:
    app = Service("counter")
    app.own_keys(Count, keys=re.compile("^room:"), replicas=0)
    app.own_keys(Count, keys=bytes, replicas=0)
    assert app.owned.find("user:1") is None
    assert app.owned.find(b"user:1") is None
    assert app.owned.find(b"\xff") is not None, "bytes that are no text are asked about as bytes"


def test_the_state_of_another_kind_is_refused_by_name() -> None:
    app = Service("chat")
    rooms = app.own_keys(Count, keys=re.compile("^room:"), replicas=0)
    users = app.own_keys(str, keys=re.compile("^user:"), replicas=0)
    request = Request(node=cast("NodeView", None), key="user:1", own=users.opened("ann", key="user:1"))
    assert users.of(request).state == "ann"
    with pytest.raises(ConfigError, match=r"own_keys of chat: found 'user:1'; .*room:"):
        rooms.of(request)
    with pytest.raises(ConfigError, match=r"found 'x'; .*room:"):
        rooms.of(Request(node=cast("NodeView", None), key="x"))


def test_a_state_comes_back_as_it_was_kept_and_a_first_one_is_made() -> None:
    counters = Service("counter").own_keys(Count, initial=lambda: Count(5), replicas=0)
    assert counters.make("k") == Count(5)
    assert counters.load(counters.dump(Count(9))) == (Count(9), ())


@dataclass
class Members:
    names: list[str]

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.names = list(names)


def test_a_first_state_may_come_from_an_init_of_the_application() -> None:
    assert Service("room").own_keys(Members, replicas=0).make("k").names == []


@dataclass(frozen=True, slots=True)
class OldCart:
    items: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class NewCart:
    items: tuple[str, ...] = ()
    coupon: str | None = None


class OldPlace(NamedTuple):
    x: int


class NewPlace(NamedTuple):
    x: int
    y: int = 0


class OldBasket(TypedDict):
    items: list[str]


class NewBasket(TypedDict):
    items: list[str]
    coupon: NotRequired[str]


@pytest.mark.parametrize(
    ("new", "old", "first", "changed", "last"),
    [
        (NewCart, OldCart, NewCart(("a",), "half"), OldCart(("a", "b")), NewCart(("a", "b"), "half")),
        (NewPlace, OldPlace, NewPlace(1, 2), OldPlace(5), NewPlace(5, 2)),
        (NewBasket, OldBasket, {"items": [], "coupon": "half"}, {"items": ["b"]}, {"items": ["b"], "coupon": "half"}),
    ],
    ids=["dataclass", "named tuple", "typed dict"],
)
def test_old_code_that_replaces_a_state_keeps_the_fields_of_new_code(
    new: Any, old: Any, first: object, changed: object, last: object
) -> None:
    newer, older = (Service("carts").own_keys(kind, initial=lambda: None, replicas=0) for kind in (new, old))
    _state, unknown = older.load(newer.dump(first))
    assert newer.load(older.dump(changed, unknown))[0] == last


def test_a_stored_state_that_does_not_fit_is_refused_with_the_name_of_the_service() -> None:
    old, new = Service("counter").own_keys(str, replicas=0), Service("counter").own_keys(Count, replicas=0)
    with pytest.raises(LocalProtocolError, match="own_keys of counter"):
        new.load(old.dump("text"))


@pytest.mark.parametrize(
    "terms", [{"replicas": -1}, {"replicas": 17}, {"budget": -0.1}, {"budget": 61.0}, {"budget": float("nan")}]
)
def test_terms_are_bounded(terms: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match=next(iter(terms))):
        StateOptions(**terms)  # type: ignore[arg-type]


def test_idle_has_to_be_above_zero() -> None:
    with pytest.raises(ConfigError, match="idle"):
        Service("counter").own_keys(Count, idle=0, replicas=0)


@pytest.mark.loses_data_on_purpose
async def test_a_checkpoint_without_await_is_an_error_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    own = Service("counter").own_keys(Count, replicas=0).opened(Count(3), key="ann")
    with pytest.warns(RuntimeWarning, match=r"KeyState\.checkpoint.*never awaited"):
        own.checkpoint()  # the mistake under test
    (record,) = caplog.records
    assert record.levelname == "ERROR"
    assert re.search(r"key 'ann' was called without await, .*test_keyed_state\.py:\d+$", record.getMessage())
    await own.checkpoint()
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    ("options", "named"),
    [({"memory": 0}, "memory"), ({"forget_after": 0.0}, "forget_after"), ({"evict": True}, "evict")],
)
def test_limits_of_states_are_checked(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=f"service kv: {named}"):
        Service("kv").own_keys(int, **{"replicas": 0} | options)


@pytest.mark.parametrize("error", [ValueError("no default"), SystemExit(2)])
def test_a_function_that_fails_has_no_state_for_members_that_know_no_deletions(error: BaseException) -> None:
    def initial() -> Count:
        raise error

    assert Service("counter").own_keys(Count, initial=initial, replicas=0).first_state() == b""


@pytest.mark.parametrize(
    ("kind", "initial", "missing"),
    [
        (dict[str, list[int]], lambda: defaultdict(list), []),
        (dict[str, int], Counter, 0),
        (defaultdict[str, int], lambda: defaultdict(lambda: 5), 5),
        (defaultdict[str, int], None, 0),
    ],
)
def test_a_state_that_is_a_map_has_the_same_missing_values_at_first_and_when_restored(kind, initial, missing):
    owned = Service("app").own_keys(kind, initial=initial, replicas=0)
    first = owned.make("k")
    first["a"] = first["a"]
    restored, _unknown = owned.load(owned.dump(first))
    assert (restored, type(restored)) == ({"a": missing}, type(first))
    assert restored["b"] == missing


def test_restoring_a_map_does_not_run_an_initial_that_is_async():
    async def load():
        raise AssertionError

    owned = Service("app").own_keys(dict[str, int], initial=load, replicas=0)
    assert owned.load(owned.dump({"a": 1}))[0] == {"a": 1}
