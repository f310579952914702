"""A handler that calls its own key would wait for itself: such a call is refused at once."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import CallError
from swimring.service import Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.state.in_turn import in_turn

if TYPE_CHECKING:
    from swimring.testing import SimCluster, SimNode


class Accounts:
    """A service whose handlers call their own key in several ways."""

    def __init__(self, *, one_at_a_time: bool = True) -> None:
        self.service = Service("accounts")
        self.relay = Service("relay")
        balances = self.service.own_keys(int, one_at_a_time=one_at_a_time, replicas=0)
        self.background: trio.Nursery | None = None

        @self.service.on("add", once=False)
        @in_turn
        async def add(request: Request, by: int) -> int:
            balances.of(request).state += by
            return balances.of(request).state

        @self.service.on("direct")
        async def direct(request: Request) -> int:
            return await request.node.call(add, str(request.key), 1)

        @self.service.on("child")
        async def child(request: Request) -> int:
            """Call from a task that has to end before the handler does."""
            outcomes = list[int | CallError]()

            async def call() -> None:
                try:
                    outcomes.append(await request.node.call(add, str(request.key), 1))
                except CallError as error:
                    outcomes.append(error)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
            if isinstance(outcomes[0], CallError):
                raise outcomes[0]
            return outcomes[0]

        @self.relay.on("pass")
        async def pass_on(request: Request, account: str) -> int:
            return await request.node.call(add, account, 1)

        @self.service.on("indirect")
        async def indirect(request: Request) -> int:
            return await request.node.call(pass_on, "r", str(request.key))

        @self.service.on("named")
        async def named(request: Request) -> int:
            return await request.node.peer(request.node.name).call(add, str(request.key), 1)

        @self.service.on("query")
        async def query(request: Request) -> int:
            async with request.node.query("pass", {"account": str(request.key)}, service="relay") as answers:
                answer = await anext(answers)
            if answer.error is not None:
                raise answer.error
            return int(answer.value)

        @self.service.on("later", once=False)
        async def later(request: Request) -> int:
            """Call without waiting for the answer: once as a cast, once from a task that outlives the handler."""
            assert self.background is not None
            await request.node.cast({"ns": "accounts", "cmd": "add", "key": str(request.key), "by": 1})
            self.background.start_soon(request.node.call, add, str(request.key), 1)
            await trio.sleep(0.1)
            return balances.of(request).state

        self.add, self.direct, self.child, self.indirect, self.later = add, direct, child, indirect, later
        self.named, self.query = named, query

    async def open(self, cluster: SimCluster) -> SimNode:
        """Start three nodes, of which one offers only the relay."""
        await cluster.start(2, self.service)
        asker, *_ = await cluster.start(1, self.relay)
        await cluster.settled()
        return asker


@pytest.mark.parametrize("way", ["direct", "child", "indirect", "named", "query"])
def test_a_call_that_would_wait_for_itself_is_refused_at_once(seed: int, way: str) -> None:
    async def scenario() -> None:
        accounts = Accounts()
        async with open_sim_cluster() as cluster:
            asker = await accounts.open(cluster)
            with trio.fail_after(1), pytest.raises(CallError, match="calls its own key"):
                await asker.node.call(getattr(accounts, way), "k")
            assert await asker.node.call(accounts.add, "k", 1) == 1

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize("way", ["direct", "child", "indirect", "named", "query"])
def test_a_handler_may_call_its_own_key_if_calls_take_no_turns(seed: int, way: str) -> None:
    async def scenario() -> None:
        accounts = Accounts(one_at_a_time=False)
        async with open_sim_cluster() as cluster:
            asker = await accounts.open(cluster)
            assert await asker.node.call(getattr(accounts, way), "k") == 1

    run_simulation(scenario, seed=seed)


def test_calls_that_a_handler_does_not_wait_for_take_their_turn_after_it(seed: int) -> None:
    async def scenario() -> None:
        accounts = Accounts()
        async with open_sim_cluster() as cluster, trio.open_nursery() as accounts.background:
            asker = await accounts.open(cluster)
            assert await asker.node.call(accounts.later, "k") == 0
            await trio.sleep(1)
            assert await asker.node.call(accounts.add, "k", 0) == 2

    run_simulation(scenario, seed=seed)


async def test_the_refusal_of_a_cycle_names_its_keys(cluster) -> None:
    app = Service("wallets")
    wallets = app.own_keys(int, replicas=0)

    @app.on("pay", once=True, cancellable=True)
    async def pay(request: Request, others: list[str]) -> None:
        wallets.of(request).state += 1
        await request.node.call(pay, others[0], others[1:])

    first, _ = await cluster.start(2, app)
    await cluster.settled()
    with pytest.raises(CallError, match=r"3 keys call each other.*wallets:pay of key 'a'.*'c'.*'b'.*'a'"):
        await first.node.call(pay, "a", ["b", "c", "a"])
