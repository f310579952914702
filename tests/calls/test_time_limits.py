"""Calls with a time limit of their own, under virtual time."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import DeadlineExceeded, HandlerFailed
from swimring.service import Service
from tests.support.simulation.simulated_nodes import Shop, key_of, node_at, nodes_at, simulated

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.service import Request
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@simulated
async def test_a_request_ends_when_its_time_is_over_and_so_does_its_handler(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        message = {"ns": "shop", "cmd": "nap", "key": key_of(a, "b"), "seconds": 100.0}
        for _ in range(2):  # with the first call the connection may be new
            shop.seen.clear()
            began = trio.current_time()
            with pytest.raises(trio.TooSlowError):
                await a.request(message, within=5)
            took = trio.current_time() - began
            assert 5 <= took < 5.1, "the caller waits a moment for the handler to end"
            ((_began, _name), (what, ended)) = shop.seen
            assert what == "cancelled"
            assert 5 <= ended - began < 5.1


@simulated
async def test_each_call_of_a_kept_caller_has_a_time_of_its_own(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        patient, key = a.within(5), key_of(a, "b")
        for _ in range(3):
            assert await patient.call(shop.nap, key, 4.0) == "b"
        began = trio.current_time()
        with pytest.raises(trio.TooSlowError):
            await patient.call(shop.nap, key, 6.0)
        assert 5 <= trio.current_time() - began < 5.1
        with pytest.raises(trio.TooSlowError):
            await a.peer("b").within(1).call(shop.nap, None, 6.0)


@simulated
async def test_the_time_limit_travels_as_the_deadline_of_a_scope_does(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        for key in (key_of(a, "a"), key_of(a, "b")):
            for left in await a.within(5).call(shop.deadline, key):
                assert 4.9 < left <= 5.001
            with trio.fail_after(2):
                for left in await a.within(5).call(shop.deadline, key):
                    assert 1.9 < left <= 2.001, "the scope ends earlier"


@simulated
async def test_a_scope_that_ends_earlier_than_the_time_limit_ends_the_call(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        began = trio.current_time()
        with trio.move_on_after(1) as scope:
            await a.within(5).call(shop.nap, key_of(a, "b"), 100.0)
        assert scope.cancelled_caught
        assert 1 <= trio.current_time() - began < 1.1


@simulated
async def test_calls_with_many_different_limits_end_each_at_its_own(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _), trio.open_nursery() as nursery:
        key, took = key_of(a, "b"), dict[float, float]()

        async def ask(within: float) -> None:
            began = trio.current_time()
            with pytest.raises(trio.TooSlowError):
                await a.within(within).call(shop.nap, key, 100.0)
            took[within] = trio.current_time() - began

        await a.call(shop.where, key)
        for within in (9.0, 3.0, 3.0, 0.5, 7.25, 1.0):
            nursery.start_soon(ask, within)
            await trio.sleep(0.01)
    assert list(took) == [0.5, 1.0, 3.0, 7.25, 9.0]
    assert all(within <= seconds < within + 0.1 for within, seconds in took.items())


@simulated
async def test_a_time_limit_covers_the_whole_block_of_an_open_call(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        key = key_of(a, "b")
        async with a.within(5).open(shop.shout.with_streams(text=b"hi"), key) as call:
            await trio.sleep(4)
            assert await call.result() == 2
        began = trio.current_time()
        with pytest.raises(trio.TooSlowError):
            async with a.within(5).open(shop.shout.with_streams(text=None), key):
                await trio.sleep(100)
        assert 5 <= trio.current_time() - began < 5.1


@simulated
async def test_a_call_is_too_slow_also_if_the_owner_notices_first(network: SimulatedNetwork) -> None:
    service = Service("slow")
    late: list[float] = []

    @service.on("run")
    async def run(request: Request, early: float) -> None:
        await trio.sleep_until(request.deadline - early)
        late.append(trio.current_time())
        raise DeadlineExceeded("the deadline passed while the handler ran")

    async with nodes_at(network, "ab", service) as (a, _):
        key = key_of(a, "b")
        with pytest.raises(trio.TooSlowError):
            await a.within(5).call(run, key, 0.003)
        with pytest.raises(DeadlineExceeded):
            await a.within(5).call(run, key, 2.0)


@simulated
async def test_errors_of_a_call_with_a_time_limit_are_those_of_any_other(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        for key in (key_of(a, "a"), key_of(a, "b")):
            with pytest.raises(HandlerFailed, match="ZeroDivisionError: by nothing"):
                await a.within(5).call(shop.fail, key, "by nothing")


@simulated
async def test_a_time_limit_is_a_number_from_zero_on(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with node_at(network, "a", shop.service) as a:
        asks: list[Callable[[float], object]] = [
            a.within,
            lambda within: a.request({"cmd": "where"}, within=within).send(None),  # type: ignore[attr-defined]
        ]
        for ask in asks:
            for within in (-1, math.nan):
                with pytest.raises(ValueError, match="from 0 on"):
                    ask(within)
        assert await a.request({"cmd": "where"}, within=math.inf) == "a"
        with pytest.raises(trio.TooSlowError):
            await a.within(0).call(shop.nap, "k", 1.0)
