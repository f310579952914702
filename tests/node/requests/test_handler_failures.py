"""A handler that fails: the call alone fails, whatever was raised, and the log of the node shows where."""

from __future__ import annotations

import argparse
import logging
import re
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.lowlevel

from swimring.errors import HandlerFailed, StreamReset
from swimring.instrument import Instrument
from swimring.node.failure_log import LINES, WINDOW, FailureLog
from swimring.recipes import KeyValue, NoSuchJob, Schedule, Topics
from swimring.service import Channel, Reply, Request, Service
from tests.support.simulation.simulated_nodes import node_at, simulated

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


class SoldOut(Exception):
    pass


class Exit(BaseException):
    """An exception that no ``except Exception`` catches, as those of pytest."""


EXITS = [SystemExit(2), KeyboardInterrupt(), GeneratorExit(), Exit("now"), BaseExceptionGroup("g", [SystemExit(2)])]


def failing() -> Service:
    app = Service("shop", errors=[SoldOut])

    @app.on("exit")
    async def leave(request: Request, number: int) -> None:
        await trio.lowlevel.checkpoint()
        raise EXITS[number]

    @app.on("items")
    async def items(request: Request, number: int) -> AsyncIterator[int]:
        yield 1
        raise EXITS[number]

    @app.on("talk")
    async def talk(channel: Channel[int, int], number: int) -> None:
        raise EXITS[number]

    @app.on("parse")
    async def parse(request: Request, line: str) -> int:
        parser = argparse.ArgumentParser()
        parser.add_argument("--year", type=int)
        return int(parser.parse_args(line.split()).year)

    @app.on("buy")
    async def buy(request: Request, text: str) -> None:
        raise SoldOut(text)

    @app.on("charge")
    async def charge(request: Request, text: str) -> None:
        raise RuntimeError(f"the bank refuses {text}")

    @app.on("stream")
    async def stream(request: Request) -> Reply[int]:
        async def source() -> AsyncIterator[bytes]:
            yield b"x"
            raise SystemExit(3)

        return Reply(1, {"bytes": source()})

    return app


def messages(caplog: pytest.LogCaptureFixture, level: int = logging.ERROR) -> list[str]:
    formatter = logging.Formatter("%(message)s")
    return [
        formatter.format(one)
        for one in caplog.records
        if one.levelno == level and (one.exc_info or getattr(one, "event", "") == "handler.failed")
    ]


@pytest.mark.parametrize("number", range(len(EXITS)), ids=[type(one).__name__ for one in EXITS])
@pytest.mark.parametrize("kind", ["exit", "items", "talk"])
@simulated
async def test_an_exit_of_a_handler_fails_its_call_alone(network: SimulatedNetwork, kind: str, number: int) -> None:
    app = failing()
    endpoint: Any = next(one for one in app.endpoints if one.cmd == kind)
    async with node_at(network, "a", app) as a, node_at(network, "b", join=["a"]) as b:
        for node in (a, b):
            await node.wait_ring(app, nodes=1)
            with pytest.raises((HandlerFailed, ExceptionGroup)) as caught:
                async with node.open(endpoint, "k", number) as call:
                    if kind != "exit":
                        assert [item async for item in call] == [1]
                    await call.result()
            group = isinstance(caught.value, ExceptionGroup)
            failed = caught.value.exceptions[0] if group else caught.value
            assert isinstance(failed, HandlerFailed)
            kinds = {type(EXITS[number]).__name__, "SystemExit"}
            assert failed.type_name.rpartition(".")[2] in kinds
        assert len(a.members) == 2, "the node goes on"


@simulated
async def test_a_misspelt_option_is_the_failure_of_one_call(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", failing()) as a:
        assert await a.request({"cmd": "parse", "line": "--year 2026"}) == 2026
        with pytest.raises(HandlerFailed, match="SystemExit: 2"):
            await a.request({"cmd": "parse", "line": "--yeer 2026"})
        assert await a.request({"cmd": "parse", "line": "--year 2027"}) == 2027


@simulated
async def test_an_exit_of_an_initial_state_fails_the_calls_of_its_key(network: SimulatedNetwork) -> None:
    app = Service("kv")

    def initial() -> int:
        raise SystemExit("no licence")

    app.own_keys(int, initial=initial, replicas=0)

    @app.on("get")
    async def get(request: Request) -> None: ...

    async with node_at(network, "a", app) as a:
        for _ in range(2):
            with pytest.raises(HandlerFailed, match="SystemExit: no licence"):
                await a.call(get, "k")


@simulated
async def test_an_exit_of_an_observer_drops_the_observer(network: SimulatedNetwork) -> None:
    class Broken(Instrument):
        def handler_finished(self, ns: str, cmd: str, key: object, outcome: str, seconds: float) -> None:
            raise SystemExit

    async with node_at(network, "a", failing(), instruments=[Broken()]) as a:
        for _ in range(2):
            assert await a.request({"cmd": "parse", "line": "--year 1"}) == 1


@simulated
async def test_an_undeclared_error_and_a_failed_cast_are_logged_with_the_frames_of_the_application(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_at(network, "a", failing()) as a:
        with pytest.raises(HandlerFailed):
            await a.request({"cmd": "charge", "text": "by call"})
        await a.cast({"cmd": "charge", "text": "by cast"})
        await trio.sleep(1)
        called, cast = messages(caplog)
        assert called.startswith("the call shop:charge failed\nTraceback (most recent call last):")
        assert called.endswith("RuntimeError: the bank refuses by call")
        assert re.findall(r'File "(.*)", line \d+, in (\w+)', called) == [(__file__, "charge")]
        assert cast.startswith("the cast shop:charge failed")
        assert cast.endswith("RuntimeError: the bank refuses by cast")


@simulated
async def test_the_mistake_of_a_caller_is_no_error_of_the_node(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    news, store, jobs = Topics("news", str), KeyValue("kv", str, replicas=1), Schedule("jobs", replicas=1)
    async with node_at(network, "a", news, store, jobs) as a, node_at(network, "b", join=["a"]) as b:
        for service in (news, store, jobs):
            await b.wait_ring(service, nodes=1)
        with pytest.raises(ValueError, match="at most 65536 bytes"):
            await news.publish(b, "sport", "x" * 70_000)
        with pytest.raises(ValueError, match="without the wildcards"):
            await b.request({"ns": "news", "cmd": "send", "topic": "+", "payload": "x"})
        with pytest.raises(HandlerFailed, match="at most 524288 are stored"):
            await b.request({"ns": "kv", "cmd": "put", "key": "k", "value": "x" * 600_000})
        with pytest.raises(HandlerFailed, match="without a key"):
            await b.request({"ns": "kv", "cmd": "get"})
        with pytest.raises(NoSuchJob):
            await jobs.start(b, "nightly")
        assert "handler.failed" not in {getattr(one, "event", "") for one in caplog.records}
        assert a.name == "a"


def test_a_handler_may_belong_to_no_module() -> None:
    app, names = Service("shop"), dict[str, Any]()
    exec("async def buy(request): ...", names)
    app.on("buy")(names["buy"])
    FailureLog([app])


@simulated
async def test_a_cast_that_no_handler_takes_is_a_warning(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_at(network, "a", failing()) as a:
        await a.cast({"cmd": "charge", "txet": "by cast"})
        await a.cast({"cmd": "chrage", "text": "by cast"})
        await trio.sleep(1)
        assert messages(caplog) == []
        refused = [one.getMessage() for one in caplog.records if getattr(one, "event", "") == "cast.refused"]
        assert refused[0].startswith("the cast shop:charge was refused: InvalidRequest: ")
        assert refused[1].startswith("the cast shop:chrage was refused: NoSuchHandler: ")


@simulated
async def test_an_error_without_frames_of_the_application_shows_those_of_its_cause(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    app = Service("shop")

    @app.on("first")
    async def first(request: Request) -> int:
        return next(iter([]))

    async with node_at(network, "a", app) as a:
        with pytest.raises(HandlerFailed, match="StopIteration"):
            await a.call(first, "k")
        assert "in first" in messages(caplog)[0]


@simulated
async def test_a_failed_source_of_a_reply_stream_is_logged(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    app = failing()
    stream: Any = next(one for one in app.endpoints if one.cmd == "stream")
    async with node_at(network, "a", app) as a:
        async with a.open(stream, None) as call:
            received = (await call.result()).streams["bytes"]
            with pytest.raises(StreamReset, match="its source failed: SystemExit"):
                while await received.receive(10):
                    pass
        assert "SystemExit: 3" in messages(caplog)[0]
        assert await a.request({"cmd": "parse", "line": "--year 1"}) == 1


@simulated
async def test_a_declared_error_is_logged_at_debug_unless_a_cast_raised_it(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "swimring.node")
    async with node_at(network, "a", failing()) as a:
        with pytest.raises(HandlerFailed):
            await a.request({"cmd": "buy", "text": "apples"})
        assert messages(caplog) == []
        assert "SoldOut: apples" in messages(caplog, logging.DEBUG)[0]
        await a.cast({"cmd": "buy", "text": "pears"})
        await trio.sleep(1)
        assert "SoldOut: pears" in messages(caplog)[0]


@simulated
async def test_the_lines_about_one_place_are_bounded_and_counted(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_at(network, "a", failing()) as a:

        async def fail(times: int) -> None:
            for number in range(times):
                await a.cast({"cmd": "charge", "text": str(number)})
            await trio.sleep(1)

        await fail(LINES + 5)
        assert len(messages(caplog)) == LINES
        await trio.sleep(WINDOW)
        await fail(1)
        assert "failed (5 more at this place since the last line)" in messages(caplog)[-1]
