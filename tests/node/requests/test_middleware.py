"""Middleware around handlers: what it sees, what it may do, and what it cannot."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import CallNext, Channel, ConfigError, InvalidRequest, NoSuchHandler, Reminder, Request, Service
from swimring.errors import CallError, HandlerFailed, RemoteProtocolError
from tests.support.simulation.simulated_nodes import PORT, node_at, simulated

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@dataclass
class Account:
    """The state of a key."""

    money: int = 0


class SoldOut(Exception):
    """A declared error."""


class Bank:
    """A service with every kind of handler."""

    def __init__(self) -> None:
        self.service = service = Service("bank", errors=[SoldOut])
        self.accounts = accounts = service.own_keys(Account, replicas=0)
        self.runs = 0

        @service.on("pay", once=False)
        async def pay(request: Request, amount: int, *, user: str = "") -> str:
            own = accounts.of(request)
            own.state.money += amount
            await own.checkpoint()
            return f"{user or 'nobody'} has {own.state.money}"

        @service.on("count once", once=True)
        async def count_once(request: Request, *, fail: bool = False) -> int:
            own = accounts.of(request)
            own.state.money += 1
            if fail and own.state.money < 3:
                raise ValueError("not yet")
            return own.state.money

        @service.on("flaky")
        async def flaky(request: Request) -> int:
            self.runs += 1
            if self.runs < 3:
                raise ValueError("try again")
            return self.runs

        @service.on("watch")
        async def watch(request: Request, upto: int) -> AsyncIterator[int]:
            for number in range(upto):
                yield number

        @service.on("talk")
        async def talk(channel: Channel[int, int]) -> str:
            async for item in channel:
                await channel.send(item + 1)
            return "bye"

        @accounts.on_reminder("interest", once=False)
        async def interest(request: Request, reminder: Reminder) -> None:
            accounts.of(request).state.money += 100

        @service.on("save")
        async def save(request: Request) -> None:
            await accounts.of(request).remind("interest", after=1)

        self.pay, self.count_once, self.flaky, self.watch, self.talk, self.save = (
            pay, count_once, flaky, watch, talk, save,
        )  # fmt: skip


@simulated
async def test_middleware_runs_around_calls_the_nodes_first_and_the_first_declared_outermost(
    network: SimulatedNetwork,
) -> None:
    bank, order = Bank(), []

    def around(name: str) -> Callable[[Request, CallNext], Awaitable[object]]:
        async def function(request: Request, call_next: CallNext) -> object:
            order.append(f"{name} {request.message['cmd']} {request.key} {request.own} {call_next.is_stream}")
            try:
                return await call_next(request)
            finally:
                order.append(f"{name} done")

        return function

    bank.service.middleware(around("service 1"))
    bank.service.middleware(around("service 2"))
    async with node_at(network, "a", bank.service, middleware=[around("node")]) as node:
        assert await node.call(bank.pay, "k", 5) == "nobody has 5"
        assert [line.partition(" pay")[0] for line in order[:3]] == ["node", "service 1", "service 2"]
        assert order[0] == "node pay k None False"
        assert order[3:] == ["service 2 done", "service 1 done", "node done"]
        order.clear()
        async with node.open(bank.watch, "k", 3) as items:
            assert [item async for item in items] == [0, 1, 2]
            assert order[0] == "node watch k None True"
        async with node.open(bank.talk, None) as channel:
            await channel.send(1)
            assert await anext(channel) == 2
            assert order[-1] == "service 2 talk None None True"
            await channel.send_eof()
            assert await channel.result() == "bye"


@simulated
async def test_middleware_sees_and_changes_the_result_as_a_plain_value(network: SimulatedNetwork) -> None:
    bank, seen = Bank(), []

    @bank.service.middleware
    async def shout(request: Request, call_next: CallNext) -> object:
        seen.append(await call_next(request))
        return str(seen[-1]).upper()

    async with node_at(network, "a", bank.service) as node:
        assert await node.call(bank.pay, "k", 5) == "NOBODY HAS 5"
        assert seen == ["nobody has 5"]


@simulated
async def test_middleware_sets_fields_that_callers_cannot_forge(network: SimulatedNetwork) -> None:
    bank = Bank()

    @bank.service.middleware
    async def identify(request: Request, call_next: CallNext) -> object:
        return await call_next(replace(request, message={**request.message, "user": "ada"}))

    async with node_at(network, "a", bank.service) as node:
        assert await node.call(bank.pay, "k", 5, user="eve") == "ada has 5"


@simulated
async def test_a_refused_call_opens_no_key_and_says_that_it_has_not_run(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    bank = Bank()

    @bank.service.middleware
    async def guard(request: Request, call_next: CallNext) -> object:
        if request.message.get("user") == "eve":
            raise PermissionError("this account is closed")
        if request.message.get("amount") == 13:
            raise SoldOut("no thirteens")
        return await call_next(request)

    async with node_at(network, "a", bank.service) as node:
        with caplog.at_level(logging.INFO, "swimring.node"):
            with pytest.raises(PermissionError, match="this account is closed") as caught:
                await node.call(bank.pay, "k", 5, user="eve")
            cause = caught.value.__cause__
            assert isinstance(cause, HandlerFailed)
            assert not cause.maybe_executed
            with pytest.raises(SoldOut, match="no thirteens"):
                await node.call(bank.pay, "k", 13)
            failures = [one for one in caplog.records if getattr(one, "event", "") == "handler.failed"]
            assert failures == []  # refusals are no faults of the service
        assert node.ownership_statistics().scopes == 0
        with pytest.raises(InvalidRequest, match="amount"):
            await node.request({"ns": "bank", "cmd": "pay", "key": "k", "amount": "five"})
        assert node.ownership_statistics().scopes == 0
        with pytest.raises(NoSuchHandler):
            await node.request({"ns": "bank", "cmd": "pai", "key": "k"})


@simulated
async def test_middleware_may_repeat_a_call_but_no_stream(network: SimulatedNetwork) -> None:
    bank = Bank()

    @bank.service.middleware
    async def patient(request: Request, call_next: CallNext) -> object:
        if call_next.is_stream:
            await call_next(request)
        for _ in range(5):
            try:
                return await call_next(request)
            except ValueError:
                await trio.sleep(0.1)
        return None

    async with node_at(network, "a", bank.service) as node:
        assert await node.call(bank.flaky, "k") == 3
        assert await node.call(bank.count_once, "k") == 1
        with pytest.raises(HandlerFailed, match="a call with items or streams runs once"):
            async with node.open(bank.watch, "k", 1) as items:
                assert [item async for item in items] == [0]


@simulated
async def test_middleware_cannot_change_where_a_call_goes(network: SimulatedNetwork) -> None:
    bank = Bank()

    @bank.service.middleware
    async def divert(request: Request, call_next: CallNext) -> object:
        return await call_next(replace(request, message={**request.message, "cmd": "flaky"}))

    async with node_at(network, "a", bank.service) as node:
        with pytest.raises(HandlerFailed, match="middleware changed ns, cmd or key"):
            await node.call(bank.pay, "k", 5)


@simulated
async def test_reminders_and_built_in_calls_pass_no_middleware(network: SimulatedNetwork) -> None:
    bank, seen = Bank(), []

    async def audit(request: Request, call_next: CallNext) -> object:
        seen.append(request.message["cmd"])
        return await call_next(request)

    async with node_at(network, "a", bank.service, middleware=[audit]) as node:
        await node.call(bank.save, "k")
        await trio.sleep(3)
        assert [key async for key in node.keys("bank")] == ["k"]
        assert await node.call(bank.pay, "k", 1) == "nobody has 101"
        assert seen == ["save", "pay"]


@simulated
async def test_a_guard_that_fails_says_that_the_handler_has_not_run(network: SimulatedNetwork) -> None:
    bank, identity = Bank(), Service("identity")

    @identity.on("check")
    async def check(request: Request) -> None:
        raise ZeroDivisionError

    @bank.service.middleware
    async def guard(request: Request, call_next: CallNext) -> object:
        if request.message.get("amount") == 13:
            raise RemoteProtocolError("a malformed token")
        await request.node.request({"ns": "identity", "cmd": "check"})
        return await call_next(request)

    async with (
        node_at(network, "a", bank.service, identity) as a,
        node_at(network, "b", cluster="test", join=[f"a:{PORT}"]) as b,
    ):
        await b.wait_ring("bank", nodes=1)
        for amount in (5, 13):  # the second error must not end the connection either
            with pytest.raises(HandlerFailed) as caught:
                await b.call(bank.pay, "k", amount)
            assert not caught.value.maybe_executed
        with pytest.raises(CallError):
            await b.request({"ns": "bank", "cmd": "reminder interest", "key": "k"})  # no way around the guard
        assert a.ownership_statistics().scopes == 0
        assert (await b.request({"ns": "monitoring", "cmd": "info"}))["id"] == "b"


@pytest.mark.parametrize("wrong", [lambda request, call_next: None, print])
def test_middleware_is_an_async_function_of_two_arguments(wrong: object) -> None:
    with pytest.raises(ConfigError, match="an async function with a request and call_next"):
        Service("s").middleware(wrong)  # type: ignore[type-var]

    async def lonely(request: Request) -> None: ...

    with pytest.raises(ConfigError, match="an async function with a request and call_next"):
        Service("s").middleware(lonely)  # type: ignore[type-var]
