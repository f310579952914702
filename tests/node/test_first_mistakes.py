"""The mistakes that everybody makes in the first hour get the sentence that helps."""

from __future__ import annotations

import asyncio
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

import pytest
import trio

from swimring import Instrument, open_node
from swimring.client import connect
from swimring.errors import ConfigError, HandlerFailed, InvalidRequest, StoreError
from swimring.instrument import Instruments
from swimring.node.settings import check_settings
from swimring.recipes import Schedule, Workflows
from swimring.service import Request, Service
from tests.support.simulation.simulated_nodes import node_at, simulated

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine
    from pathlib import Path

    from swimring.testing import SimulatedNetwork


@dataclass
class Order:
    number: int


def method(app: Service) -> None:
    class Shop:
        @app.on("buy")
        async def buy(self, request: Request) -> None: ...


def iterator_without_yield(app: Service) -> None:
    @app.on("list")
    async def listed(request: Request) -> AsyncIterator[int]:
        return cast("Any", [1])


def request_in_second_place(app: Service) -> None:
    @app.on("buy")
    async def buy(number: int, request: Request) -> None: ...


def pattern_forgotten(app: Service) -> None:
    @cast("Any", app.on)
    async def buy(request: Request) -> None: ...


def reminder_without_name(app: Service) -> None:
    @cast("Any", app.own_keys(int, replicas=0).on_reminder)
    async def renew(request: Request) -> None: ...


@pytest.mark.parametrize(
    ("declare", "advice"),
    [
        (method, "without self"),
        (iterator_without_yield, "write `yield item`"),
        (request_in_second_place, r"async def buy\(request: Request, number\)"),
        (pattern_forgotten, r"name the command: @on\('buy'\)"),
        (reminder_without_name, r"@on_reminder\('renew', once=True\)"),
        (
            lambda app: app.own_keys(Order, replicas=0).make("k"),
            r"Order\(\), which lacks number: add defaults, or pass initial=",
        ),
        (
            lambda app: app.own_keys(int, initial=5, replicas=0),
            "initial of own_keys of shop: found 5; a function that returns",
        ),
        (lambda app: app.own_keys(int, replicas=cast("Any", "2")), "from 0 to 16"),
        (lambda app: app.own_keys(int, replicas=0).of(cast("Any", "key")), "takes the request"),
        (lambda app: Service("s", errors=cast("Any", KeyError)), "a list of classes"),
        (lambda app: Service("s", errors=cast("Any", [KeyError("x")])), "a subclass of Exception"),
    ],
)
def test_a_wrong_declaration_is_told_with_the_right_one(declare: Callable[[Service], object], advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        declare(Service("shop"))


@pytest.mark.parametrize(
    ("setting", "advice"),
    [
        ({"listen": 7979}, "HOST:PORT"),
        ({"listen": "7979"}, "127.0.0.1:7979"),
        ({"listen": ("127.0.0.1", 7979)}, "as one text"),
        ({"tags": ["rack"]}, "a mapping"),
        ({"tls": True}, "TlsSettings"),
        ({"middleware": print}, "a list of functions"),
    ],
)
def test_a_setting_of_the_wrong_type_is_told_with_the_right_one(setting: Any, advice: str) -> None:
    with pytest.raises(ConfigError, match=f"^{next(iter(setting))}: .*{advice}"):
        check_settings((Service("shop"),), **setting)


def test_an_unknown_setting_is_told_with_the_known_ones() -> None:
    with pytest.raises(TypeError, match=r"no setting port; there are .*listen"):
        check_settings((), **cast("Any", {"port": 7979}))


async def test_a_client_is_given_its_addresses_as_texts() -> None:
    with pytest.raises(ConfigError, match="as one text, HOST:PORT"):
        async with connect(cast("Any", ["127.0.0.1:7979"])):
            pass


@pytest.mark.parametrize("observer", [Instrument, print])
def test_an_observer_is_an_object(observer: Any) -> None:
    with pytest.raises(ConfigError, match="an object of a subclass"):
        Instruments([observer])


def test_an_observer_may_be_of_any_class_with_the_hooks() -> None:
    class StandIn:
        timed = traced = False

        def __init__(self) -> None:
            self.services: list[str] = []

        def ring_changed(self, service: str, version: str, nodes: int) -> None:
            self.services.append(service)

    observer = StandIn()
    Instruments([cast("Any", observer)]).notify(Instrument.ring_changed, "shop", "v1", 1)
    assert observer.services == ["shop"]


async def test_a_directory_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreError, match=str(tmp_path / "file")):
        async with open_node(listen="127.0.0.1:0", cluster="shop", join=[], state=tmp_path / "file"):
            pass


@simulated
async def test_a_call_with_a_wrong_argument_is_told_with_the_right_one(network: SimulatedNetwork) -> None:
    app = Service("shop")

    @app.on("buy")
    async def buy(request: Request, number: int) -> None: ...

    async with node_at(network, "a", app) as a:
        with pytest.raises(InvalidRequest, match=r"trio.fail_after\(2\)"):
            await cast("Any", a).call(buy, "k", 1, timeout=3)
        with pytest.raises(ValueError, match="a number of seconds"):
            a.within(cast("Any", "2"))
        with pytest.raises(ConfigError, match="give an own_keys"):
            await anext(a.keys(cast("Any", 5)))
        with pytest.raises(InvalidRequest, match="name the command"):
            a.query(cast("Any", buy))


async def sleep_on_asyncio() -> None:
    await asyncio.sleep(1)


async def run_trio_again() -> None:
    trio.run(trio.sleep, 1)


@pytest.mark.parametrize(("do", "advice"), [(sleep_on_asyncio, "use trio.sleep"), (run_trio_again, "write `await")])
@simulated
async def test_a_handler_that_uses_the_wrong_event_loop_is_told_the_right_one(
    network: SimulatedNetwork,
    caplog: pytest.LogCaptureFixture,
    do: Callable[[], Coroutine[Any, Any, None]],
    advice: str,
) -> None:
    app = Service("shop")

    @app.on("wait")
    async def wait(request: Request) -> None:
        await do()

    async with node_at(network, "a", app) as a:
        with pytest.raises(HandlerFailed) as caught:
            await a.call(wait, "k")
        assert advice in caught.value.frames
    assert advice in caplog.text


@simulated
async def test_a_result_without_await_is_told_so(network: SimulatedNetwork) -> None:
    app = Service("shop")

    @app.on("typed")
    async def typed(request: Request) -> int:
        return cast("int", unawaited())

    @app.on("any")
    async def anything(request: Request) -> Any:
        return unawaited()

    async with node_at(network, "a", app) as a:
        for endpoint in (typed, anything):
            with pytest.raises(HandlerFailed, match="`await` is missing"):
                await a.call(cast("Any", endpoint), "k")


async def nothing() -> None: ...


def unawaited() -> object:
    waiting = nothing()
    waiting.close()  # so that Python does not warn about it as well
    return waiting


DECLARATIONS = {
    "handler": lambda: Service("s").on("work"),
    "reminder": lambda: Service("s").own_keys(int, replicas=0).on_reminder("work", once=False),
    "middleware": lambda: Service("s").middleware,
    "health check": lambda: Service("s").health_check(every=5),
    "job": lambda: Schedule("s", replicas=1).run("work", every=5),
    "workflow": lambda: Workflows("s").workflow("work"),
}


@pytest.mark.parametrize(
    ("place", "wraps"),
    # A workflow works behind a plain wrapper that has `wraps`.
    [(place, wraps) for place in DECLARATIONS for wraps in (True, False) if not (wraps and place == "workflow")],
)
def test_a_decorator_with_a_plain_wrapper_is_named_as_the_cause(place, wraps):
    async def work(request): ...

    def timed(*args):
        return work(*args)

    with pytest.raises(ConfigError, match=r"decorator.*plain `def`.*make that wrapper an `async def`"):
        DECLARATIONS[place]()(functools.wraps(work)(timed) if wraps else timed)
