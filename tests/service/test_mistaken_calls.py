"""Forgotten keys, keys as text, numbers of numpy, and types of one name."""

import dataclasses
import enum
import inspect
from decimal import Decimal
from typing import Annotated, Any, Literal

import pydantic
import pytest

from swimring import ConfigError, InvalidRequest, LocalProtocolError, Node, NodeView, Request, Serializer, Service
from swimring.codec import ShapeError, compile_validator
from swimring.recipes import Cache
from swimring.recipes.workflows.operations.handler_call import HandlerCall

pytestmark = pytest.mark.slow

app = Service("s")


@app.on("quote", idempotent=True)
async def quote(request: Request, place: str | float, seats: int) -> None: ...


@app.on("show")
async def show(request: Request, value: Any = None) -> str:
    return f"{request.key_text} {value!r}"


@pytest.mark.parametrize(("arguments", "is_forgotten"), [((1.5, 3), True), (("Oslo", 3), True), (("k", [], 3), False)])
async def test_the_error_of_a_forgotten_key_speaks_of_the_key(cluster, arguments, is_forgotten):
    [one] = await cluster.start(1, app)
    with pytest.raises(InvalidRequest) as called:
        await one.node.call(quote, *arguments)
    with pytest.raises(InvalidRequest) as opened:
        one.node.open(quote, *arguments)
    for error in called.value, opened.value, HandlerCall(quote, arguments[0], arguments[1:], {}).refusal:
        assert ("pass None for no key" in str(error)) == is_forgotten


@pytest.mark.parametrize("method", ["call", "open", "follow"])
def test_the_node_of_a_handler_has_the_default_key_of_a_node(method):
    for kind in Node, NodeView:
        assert inspect.signature(getattr(kind, method)).parameters["key"].default is None


async def test_a_key_is_text_however_it_was_sent(cluster):
    [one] = await cluster.start(1, app)
    assert [await one.node.call(show, key) for key in ("ü", "ü".encode(), 7)] == ["ü None", "ü None", "7 None"]
    with pytest.raises(ValueError, match="UTF-8"):
        await one.node.call(show, b"\xff")
    with pytest.raises(ConfigError, match="needs a key"):
        _ = Request(node=one.node).key_text


async def test_a_cache_loads_the_text_of_a_key_that_is_given_as_bytes(cluster):
    async def load(key: str) -> str:
        return key

    cache = Cache("texts", str, load=load, fresh_for=60)
    [one] = await cluster.start(1, cache)
    assert await cache.get(one.node, b"k1") == await cache.get(one.node, "k1") == "k1"


@pytest.fixture
def np():
    return pytest.importorskip("numpy")


def test_numbers_of_numpy_become_plain_ones(np):
    for hint, value, plain in [
        (bool, np.True_, True),
        (int, np.uint8(3), 3),
        (float, np.int64(3), 3.0),
        (Annotated[float, pydantic.Field(gt=0, allow_inf_nan=False)], np.float32(1.5), 1.5),
        (list[float | bool | int], [np.int64(1), np.True_, np.float16(1)], [1, True, 1.0]),
        (Literal[1, 2], np.int64(2), 2),
        (dict[int, int], {np.int64(1): np.int64(2)}, {1: 2}),
        (Any, {"a": [np.int32(1), np.False_]}, {"a": [1, False]}),
    ]:
        serializer = Serializer(hint)
        assert repr(serializer.load(serializer.dump(value))) == repr(plain)
        assert serializer.digest(value) == serializer.digest(plain)


def test_other_values_of_numpy_are_no_integers(np):
    for value in np.float32(3), np.True_, np.timedelta64(3, "ns"), np.array([3]), np.dtype(int):
        with pytest.raises(LocalProtocolError, match="allowed is int"):
            Serializer(int).dump(value)


async def test_a_number_of_numpy_is_a_key_and_an_untyped_argument_on_each_node(cluster, np):
    for one in await cluster.start(2, app):
        assert await one.node.call(show, np.int64(7), np.int64(3)) == "7 3"


@pytest.mark.parametrize(
    "kind",
    [bool, Decimal, enum.Enum("Size", "S"), dataclasses.make_dataclass("Order", []), pydantic.create_model("Cart")],
)
def test_two_types_of_one_name_are_shown_with_their_modules(kind):
    value = type(kind.__name__, (), {"__module__": "other"})()
    for hint in kind, kind | str | None:
        with pytest.raises(ShapeError, match=f"{kind.__module__}.{kind.__name__}, not other.{kind.__name__}"):
            compile_validator(hint).dump(value)
