"""What a handler with ``once=True`` may rely on, and its callers."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.errors import ConfigError, HandlerFailed, InvalidRequest, Overloaded
from swimring.node.settings import check_settings
from swimring.service import Channel, Reminder, Reply, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.node import Node


@dataclass
class Account:
    """A state that handlers change in place."""

    money: int = 0
    log: list[str] = field(default_factory=list)


class TooLittle(Exception):
    """A declared error."""


class Bank:
    """A service with handlers that take effect once."""

    def __init__(self, *, replicas: int = 0) -> None:
        self.service = Service("bank", errors=[TooLittle])
        accounts = self.accounts = self.service.own_keys(Account, replicas=replicas)

        @self.service.on("pay", once=True, cancellable=True)
        async def pay(request: Request, amount: int, wait: float = 0.0) -> int:
            own = accounts.of(request)
            own.state.money += amount
            own.state.log.append(f"paid {amount}")
            if own.state.money < 0:
                raise TooLittle("no money")
            await own.checkpoint()
            await trio.sleep(wait)
            return own.state.money

        @self.service.on("replace", once=True)
        async def replace(request: Request, money: int, fail: bool = False) -> str:
            accounts.of(request).state = Account(money)
            if fail:
                raise ValueError("changed its mind")
            return "x" * money

        @self.service.on("read", once=False)
        async def read(request: Request) -> tuple[int, int]:
            own = accounts.of(request)
            return own.state.money, len(own.state.log)

        self.pay, self.replace, self.read = pay, replace, read


def on_one_node(bank: Bank, scenario: Callable[[Node], Awaitable[None]]) -> None:
    async def run() -> None:
        async with open_sim_cluster() as cluster:
            (only,) = await cluster.start(1, bank.service)
            await scenario(only.node)

    run_simulation(run, seed=0)


def test_the_state_is_as_before_after_an_error_of_the_handler() -> None:
    bank = Bank()

    async def scenario(node: Node) -> None:
        assert await node.call(bank.pay, "ann", 5) == 5
        with pytest.raises(TooLittle):
            await node.call(bank.pay, "ann", -6)
        with pytest.raises(ValueError, match="mind"):
            await node.call(bank.replace, "ann", 9, fail=True)
        assert await node.call(bank.read, "ann") == (5, 1)

    on_one_node(bank, scenario)


def test_the_state_is_as_before_after_a_cancelled_call() -> None:
    bank = Bank()

    async def scenario(node: Node) -> None:
        with trio.move_on_after(0.1):
            await node.call(bank.pay, "ann", 5, wait=1)
        assert await node.call(bank.read, "ann") == (0, 0)

    on_one_node(bank, scenario)


def test_an_answer_or_a_state_that_is_too_large_fails_the_call_and_changes_nothing() -> None:
    bank = Bank()

    async def scenario(node: Node) -> None:
        with pytest.raises(HandlerFailed, match=r"the answer .* at most 65536 bytes"):
            await node.call(bank.replace, "ann", 70_000)
        assert await node.call(bank.read, "ann") == (0, 0)

    on_one_node(bank, scenario)


def test_changes_that_a_plain_handler_has_not_committed_survive_an_error() -> None:
    bank = Bank()

    @bank.service.on("note", once=False)
    async def note(request: Request) -> None:
        bank.accounts.of(request).state.log.append("seen")

    async def scenario(node: Node) -> None:
        await node.call(bank.pay, "ann", 5)
        await node.call(note, "ann")
        with pytest.raises(TooLittle):
            await node.call(bank.pay, "ann", -6)
        assert await node.call(bank.read, "ann") == (5, 2)

    on_one_node(bank, scenario)


def test_a_checkpoint_beside_the_handler_waits_for_its_end() -> None:
    bank, kept_at = Bank(), list[float]()

    @bank.service.on("follow")
    async def follow(request: Request) -> AsyncIterator[int]:
        own = bank.accounts.of(request)
        async for _ in own.changes():
            await trio.sleep(0.1)  # the payment has begun
            async with own.turn():
                await own.checkpoint()
            kept_at.append(trio.current_time())
            yield own.view.money

    async def scenario(node: Node) -> None:
        async with node.open(follow, "ann") as moneys, trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(node.call, bank.pay, "ann", 5, wait=1))
            began = trio.current_time()
            assert await anext(moneys) == 5
            assert kept_at[0] >= began + 1

    on_one_node(bank, scenario)


def test_a_message_without_an_id_takes_effect() -> None:
    bank = Bank()

    async def scenario(node: Node) -> None:
        message = {"ns": "bank", "cmd": "pay", "key": "ann", "amount": 5}
        assert await node.request(message) == 5
        assert await node.request(message, once=True) == 10
        await node.cast(message)
        await trio.sleep(0.1)
        assert await node.call(bank.read, "ann") == (15, 3)

    on_one_node(bank, scenario)


def test_a_call_without_a_key_is_refused() -> None:
    bank = Bank()

    async def scenario(node: Node) -> None:
        with pytest.raises(InvalidRequest, match="a key with state"):
            await node.call(bank.pay, None, 5)

    on_one_node(bank, scenario)


async def yields(request: Request) -> AsyncIterator[int]:
    yield 1


async def talks(channel: Channel[int, int]) -> None: ...


async def hands_over(request: Request) -> Reply[int]:
    return Reply(1)


@pytest.mark.parametrize("function", [yields, talks, hands_over])
def test_only_a_handler_that_returns_one_value_takes_effect_once(function: Callable[..., Any]) -> None:
    app = Service("kv")
    with pytest.raises(ConfigError, match="returns one value"):
        app.on("get", once=True)(function)


def test_a_handler_is_idempotent_or_takes_effect_once() -> None:
    app = Service("kv")
    with pytest.raises(ConfigError, match="one of both"):

        @app.on("get", once=True, idempotent=True)
        async def get(request: Request) -> None: ...


def test_a_service_without_state_cannot_take_effect_once() -> None:
    app = Service("kv")

    @app.on("get", once=True)
    async def get(request: Request) -> None: ...

    with pytest.raises(ConfigError, match="own_keys"):
        check_settings((app,))


class Texts:
    """A service whose states have a given size, and the sizes that a follower has seen."""

    def __init__(self) -> None:
        self.service = Service("texts")
        texts = self.service.own_keys(str, replicas=0)
        self.seen: list[int] = []

        @self.service.on("fill", once=True)
        async def fill(request: Request, size: int) -> None:
            texts.of(request).state = "x" * size

        @self.service.on("plan")
        async def plan(request: Request) -> None:
            await texts.of(request).remind("look", after=10)

        @texts.on_reminder("look", once=False)
        async def look(request: Request, reminder: Reminder) -> None:
            await trio.sleep(1)  # until the follower has what was kept as the reminder began

        @self.service.on("remove")
        async def remove(request: Request) -> None:
            await texts.of(request).delete()

        @self.service.on("watch", idempotent=True)
        async def watch(request: Request) -> AsyncIterator[int]:
            async for state in texts.of(request).changes():
                self.seen.append(len(state or ""))
                yield self.seen[-1]

        self.fill, self.plan, self.remove, self.watch = fill, plan, remove, watch

    async def follow(self, node: Node) -> None:
        async with node.open(self.watch, "k0") as sizes:
            async for _ in sizes:
                pass


def test_a_write_that_was_refused_for_lack_of_memory_does_not_return() -> None:
    texts = Texts()

    async def scenario() -> None:
        async with open_sim_cluster() as cluster, trio.open_nursery() as nursery:
            (only,) = await cluster.start(1, texts.service, state_memory=1_000_000)
            for number in range(9):
                await only.node.call(texts.fill, f"k{number}", 100_000)
            await only.node.call(texts.plan, "k0")
            nursery.start_soon(texts.follow, only.node)
            with pytest.raises(Overloaded):
                await only.node.call(texts.fill, "k0", 400_000)
            for number in range(1, 9):
                await only.node.call(texts.remove, f"k{number}")
            await trio.sleep(20)  # the reminder keeps the state again
            nursery.cancel_scope.cancel()

    run_simulation(scenario, seed=0)
    assert set(texts.seen) == {100_000}
