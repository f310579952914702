"""What upring's nodes answer in the namespace ``monitoring`` (its tests U29 to U32), and what is added here."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.errors import Overloaded
from swimring.node.requests.monitoring import MAX_KEYS, MAX_SAMPLES, MAX_WATCHERS
from swimring.service import Request, Service
from tests.support.simulation.simulated_nodes import Shop, key_of, nodes_at, simulated

if TYPE_CHECKING:
    from swimring.node import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


def ask(node: Node, cmd: str, at: str = "a") -> Any:
    return node.peer(at).request({"ns": "monitoring", "cmd": cmd})


def follow(node: Node, cmd: str, at: str = "a", **fields: Any) -> Any:
    service = Service("monitoring")

    @service.on(cmd, idempotent=True)
    async def watched(request: Request, /, **fields: Any) -> AsyncIterator[Any]:
        raise NotImplementedError
        yield {}

    return node.peer(at).open(watched, **fields)


@simulated
async def test_memory_usage_is_that_of_the_node_that_answers(network: SimulatedNetwork) -> None:
    async with nodes_at(network, "ab", Shop().service) as (a, _b):
        for at in "ab":
            usage = await ask(a, "memoryUsage", at)
            assert min(usage["rss"], usage["peak"], usage["blocks"]) > 0


@simulated
async def test_info_has_name_address_and_the_values_of_the_program(
    network: SimulatedNetwork,
) -> None:
    async with nodes_at(network, "ab", Shop().service) as (a, b):
        bare = {"id": "b", "swimring": {"address": "b", "port": 7979}}
        assert await ask(a, "info", "b") == bare
        b.info["team"] = {"name": "blue", "size": 3}
        assert await ask(a, "info", "b") == {**bare, "team": {"name": "blue", "size": 3}}
        assert b.info == {"team": {"name": "blue", "size": 3}}
        b.info["id"] = "another"
        assert (await ask(a, "info", "b"))["id"] == "another"
        async with a.query("info", service="monitoring") as answers:
            assert {answer.member async for answer in answers} == {"a", "b"}


@simulated
async def test_trace_yields_each_called_key_once_the_most_recent_first(
    network: SimulatedNetwork,
) -> None:
    shop = Shop()
    async with nodes_at(network, "a", shop.service) as (a,):
        await a.call(shop.add, "before", 1)
        async with follow(a, "trace") as traced, follow(a, "trace") as beside:
            await trio.sleep(0.1)
            for key in ("hello", "world", "hello", "world"):
                await a.call(shop.add, key, 1)
            ring = a.ring("shop")
            expected = [{"key": key, "hash": ring.position(key)} for key in ("world", "hello")]
            for each in (traced, beside):
                assert await anext(aiter(each)) == {"id": "a", "keys": expected}
                assert await anext(aiter(each)) == {"id": "a", "keys": []}
            for number in range(MAX_KEYS + 5):
                await a.call(shop.add, f"k{number}", 1)
            assert len((await anext(aiter(traced)))["keys"]) == MAX_KEYS


@simulated
async def test_observers_of_calls_are_removed_with_the_last_listener(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        for cmd, fields in (("trace", {}), ("calls", {"of": "k"})):
            async with follow(b, cmd, **fields):
                await trio.sleep(1)
                assert a._instruments.traced
                assert not b._instruments.traced
            await trio.sleep(1)
            assert not a._instruments.traced


@simulated
async def test_the_owner_yields_the_calls_of_a_key_as_they_end(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        key, other = key_of(a, "a"), key_of(a, "b")
        async with follow(b, "calls", of=key, service="shop") as calls:
            await trio.sleep(0.1)
            await b.call(shop.nap, key, 2.0)
            await b.call(shop.add, other, 1)
            with trio.move_on_after(1):
                await b.call(shop.nap, key, 50.0)
            told = [await anext(aiter(calls)) for _ in range(2)]
        assert [(one["cmd"], one["peer"], one["missed"]) for one in told] == [("nap", "b", 0), ("nap", "b", 0)]
        assert told[0]["outcome"] == "ok"
        # The deadline travels: whichever is first, it or the word of the caller.
        assert told[1]["outcome"] in {"cancelled", "DeadlineExceeded"}
        assert [one["seconds"] for one in told] == [pytest.approx(2.0, abs=0.1), pytest.approx(1.0, abs=0.1)]


@simulated
async def test_a_text_and_its_bytes_are_one_key_for_a_listener_of_calls(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "a", shop.service) as (a,):
        for followed, called in (("adä", "adä".encode()), ("adä".encode(), "adä"), (b"\xff", b"\xff")):
            async with follow(a, "calls", of=followed) as calls:
                await trio.sleep(0.1)
                await a.call(shop.nap, "another", 1.0)
                await a.call(shop.nap, called, 2.0)
                with trio.fail_after(1):
                    assert (await anext(aiter(calls)))["seconds"] == pytest.approx(2.0, abs=0.1)


@simulated
async def test_a_slow_listener_of_calls_gets_the_number_of_dropped_items(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "a", shop.service) as (a,):
        async with follow(a, "calls", of="k") as calls:
            await trio.sleep(0.1)
            async with trio.open_nursery() as nursery:
                for _ in range(3 * MAX_SAMPLES):
                    nursery.start_soon(a.call, shop.nap, "k", 1.0)
            told = []
            with trio.move_on_after(1):
                async for one in calls:
                    told.append(one)
        assert MAX_SAMPLES <= len(told) < 3 * MAX_SAMPLES
        assert told[-1]["missed"] == 3 * MAX_SAMPLES - len(told)


@simulated
async def test_the_number_of_listeners_is_bounded(network: SimulatedNetwork) -> None:
    async with nodes_at(network, "a", Shop().service) as (a,):
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                async with follow(a, "trace"):
                    await trio.sleep(5)

            for _ in range(MAX_WATCHERS):
                nursery.start_soon(watch)
            await trio.sleep(1)
            with pytest.raises(Overloaded):
                async with follow(a, "trace") as one_more:
                    await anext(aiter(one_more))


@simulated
async def test_a_service_named_monitoring_replaces_the_builtin_one(network: SimulatedNetwork) -> None:
    service = Service("monitoring")

    @service.on("info")
    async def info(request: Request) -> str:
        return "mine"

    async with nodes_at(network, "a", service) as (a,):
        assert await ask(a, "info") == "mine"
