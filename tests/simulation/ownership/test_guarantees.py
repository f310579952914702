"""Guarantees about answers and fences, and their limits."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.codec import encode
from swimring.errors import HandlerFailed, OwnershipLost, StreamReset
from swimring.service import ByteStream, Reply, Request, Service
from swimring.testing import SimCluster, open_sim_cluster, run_simulation
from tests.support.state.counter_cluster import one_owner_at_a_time

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.testing import SimNode

pytestmark = pytest.mark.costly


class Poor(Exception):
    """The balance is too low."""


class Bank:
    """A service with accounts. Some of its handlers cannot be cancelled, like threads."""

    def __init__(self, *, replicas: int = 1, sync: bool = True, budget: float = 0.5, idle: float = 300.0) -> None:
        self.service = Service("bank")
        self.accounts = self.service.own_keys(int, replicas=replicas, sync=sync, budget=budget, idle=idle)
        self.too_late: list[int] = []
        """Amounts whose checkpoints were refused."""
        self.service.error(Poor)

        @self.service.on("put", once=False)
        async def put(request: Request, amount: int, seconds: float = 0.0) -> int:
            own = self.accounts.of(request)
            with trio.CancelScope(shield=seconds > 0):
                await trio.sleep(seconds)
            own.state += amount
            try:
                await own.checkpoint()
            except OwnershipLost:
                self.too_late.append(amount)
            return own.state

        @self.service.on("take", once=False)
        async def take(request: Request, amount: int, seconds: float = 0.0) -> int:
            """Without a checkpoint."""
            own = self.accounts.of(request)
            with trio.CancelScope(shield=seconds > 0):
                await trio.sleep(seconds)
            if own.state < amount:
                raise Poor(f"only {own.state} left")
            own.state -= amount
            return own.state

        @self.service.on("balance", idempotent=True)
        async def balance(request: Request) -> int:
            return self.accounts.of(request).state

        @self.service.on("watch")
        async def watch(request: Request) -> AsyncIterator[float]:
            with trio.CancelScope(shield=True):
                for _ in range(30):
                    await trio.sleep(0.1)
                    yield trio.current_time()

        self.put, self.take, self.balance, self.watch = put, take, balance, watch

    async def open(self, cluster: SimCluster) -> tuple[SimNode, SimNode]:
        """Start four nodes and put 5 on the account ``k``; return its owner and a caller without keys."""
        await cluster.start(4, self.service)
        asker, _ = await cluster.start(2, self.service, weight=0)
        await cluster.settled()
        assert await asker.node.call(self.put, "k", 5) == 5
        return cluster.owner_of("k", self.service), asker


async def tick(stream: ByteStream) -> None:
    with trio.CancelScope(shield=True):
        while True:
            await trio.sleep(0.1)
            await stream.send(b".")


async def be_silent(_stream: ByteStream) -> None:
    await trio.sleep_forever()


# -------------------------------------------------------------------------------------------- answers and dead fences


@pytest.mark.parametrize("amount", [1, 50])
def test_no_result_of_a_replaced_owner_reaches_the_caller(seed: int, amount: int) -> None:
    async def scenario() -> None:
        bank = Bank()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)

            async def take() -> None:
                with pytest.raises(OwnershipLost) as lost:
                    await asker.node.call(bank.take, "k", amount, 3.0)
                assert lost.value.maybe_executed

            async with trio.open_nursery() as nursery:
                nursery.start_soon(take)
                await trio.sleep(1)
                await owner.node.cordon()
                await trio.sleep(0.5)
                assert await asker.node.call(bank.put, "k", 1000) == 1005

    run_simulation(scenario, seed=seed)


def test_no_item_leaves_after_the_next_owner_has_opened(seed: int) -> None:
    async def scenario() -> None:
        bank, heard = Bank(), list[float]()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)

            async def listen() -> None:
                with pytest.raises(OwnershipLost):
                    async with asker.node.open(bank.watch, "k") as items:
                        async for item in items:
                            heard.append(item)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(listen)
                await trio.sleep(1)
                await owner.node.cordon()
                await trio.sleep(0.5)
                assert await asker.node.call(bank.put, "k", 1) == 6
                opened = trio.current_time()
            assert len(heard) > 5
            assert heard[-1] < opened

    run_simulation(scenario, seed=seed)


def test_streams_of_a_reply_end_when_the_key_moves(seed: int) -> None:
    bank, heard = Bank(idle=2.0), list[float]()

    @bank.service.on("follow", once=False)
    async def follow(request: Request) -> Reply[int]:
        return Reply(bank.accounts.of(request).state, {"ticks": tick, "silence": be_silent})

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)

            async def listen(stream: ByteStream) -> None:
                with pytest.raises(StreamReset, match="OwnershipLost"):
                    async for _ in stream:
                        heard.append(trio.current_time())

            async with asker.node.open(follow, "k") as call, trio.open_nursery() as nursery:
                for stream in (await call.result()).streams.values():
                    nursery.start_soon(listen, stream)
                await trio.sleep(10)
                assert trio.current_time() - heard[-1] < 0.5, "the stream keeps the key open without calls"
                await owner.node.cordon()
                await trio.sleep(0.5)
                assert await asker.node.call(bank.put, "k", 1) == 6
                opened = trio.current_time()
                nursery.cancel_scope.deadline = opened + 0.5
            assert not nursery.cancel_scope.cancelled_caught
            assert heard[-1] < opened

    run_simulation(scenario, seed=seed)


def test_calls_that_wait_behind_a_handler_are_answered_by_the_next_owner(seed: int) -> None:
    async def scenario() -> None:
        bank, answers = Bank(), list[int]()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)

            async def take() -> None:
                with pytest.raises(OwnershipLost):
                    await asker.node.call(bank.take, "k", 1, 10.0)

            async def put() -> None:
                answers.append(await asker.node.call(bank.put, "k", 1))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(take)
                await trio.sleep(1)
                with trio.fail_after(2):
                    async with trio.open_nursery() as waiting:
                        for _ in range(3):
                            waiting.start_soon(put)
                        await trio.sleep(0.5)
                        assert answers == []
                        await owner.node.cordon()
            assert sorted(answers) == [6, 7, 8]

    run_simulation(scenario, seed=seed)


def test_an_owner_that_was_replaced_during_a_pause_stores_and_answers_nothing(seed: int) -> None:
    async def scenario() -> None:
        bank = Bank()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)

            async def put() -> None:
                with pytest.raises(OwnershipLost):
                    await owner.node.call(bank.put, "k", 1, 1.0)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(put)
                await trio.sleep(0.5)
                owner.pause()
                await trio.sleep(15)
                assert await asker.node.call(bank.balance, "k") == 5
                owner.resume()
            assert bank.too_late == [1]
            assert await asker.node.call(bank.balance, "k") == 5

    run_simulation(scenario, seed=seed)


# ------------------------------------------------------------------------------------------------------- two owners


@pytest.mark.quick
def test_the_next_owner_opens_when_the_calls_of_the_last_one_have_ended(seed: int) -> None:
    async def scenario() -> None:
        bank, taken = Bank(budget=2.0), list[int]()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)
            cluster.check(one_owner_at_a_time)

            async def take() -> None:
                taken.append(await asker.node.call(bank.take, "k", 2, 1.5))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(take)
                await trio.sleep(0.2)
                await owner.node.cordon()
                assert taken == []
                assert await asker.node.call(bank.put, "k", 1) == 4
            assert taken == [3]

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
def test_a_paused_owner_is_replaced_and_gives_up_the_key_when_it_continues(seed: int) -> None:
    async def scenario() -> None:
        bank = Bank()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)
            (opened,) = owner.node.ownership.open_keys()
            owner.pause()
            await trio.sleep(15)
            assert await asker.node.call(bank.put, "k", 1) == 6
            assert list(owner.node.ownership.open_keys()) == [opened]
            owner.resume()
            await trio.sleep(1)
            assert opened not in owner.node.ownership.open_keys()

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.parametrize(("ahead", "left"), [(0, 20), (60, 10)])
def test_after_a_partition_the_wall_clock_says_who_was_later_and_nothing_is_merged(
    seed: int, ahead: int, left: int
) -> None:
    async def scenario() -> None:
        bank, keys = Bank(replicas=3), [f"k{number}" for number in range(6)]
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5, bank.service)
            await cluster.settled()
            few, many = nodes[:2], nodes[2:]
            with cluster.clock_skew(ahead, few):
                with cluster.partition(few, many):
                    await trio.sleep(40)
                    for side, amount in ((few, 10), (many, 20)):
                        for key in keys:
                            assert await side[0].node.call(bank.put, key, amount) == amount
                        await trio.sleep(5)
                await cluster.settled()
                await trio.sleep(10)
                assert [await nodes[0].node.call(bank.balance, key) for key in keys] == [left] * len(keys)

    run_simulation(scenario, seed=seed)


# ------------------------------------------------------------------------------------------------- what is not promised


@pytest.mark.quick
@pytest.mark.parametrize(("replicas", "lost"), [(0, True), (1, False)])
def test_state_that_a_drain_could_not_hand_off_survives_on_replicas(seed: int, replicas: int, lost: bool) -> None:
    app = Service("blobs")
    blobs = app.own_keys(bytes, replicas=replicas)

    @app.on("keep", once=False)
    async def keep(request: Request, size: int) -> None:
        own = blobs.of(request)
        own.state = bytes(size)
        await own.checkpoint()

    @app.on("size", once=False)
    async def size(request: Request) -> int:
        return len(blobs.of(request).state)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, app, hand_over_within=30)
            asker, _ = await cluster.start(2, app, weight=0)
            await cluster.settled()
            keys = [f"k{number}" for number in range(30)]
            for key in keys:
                await asker.node.call(keep, key, 100_000)
            with cluster.bandwidth(10_000, nodes[0]):
                await nodes[0].drain()
            found = [await asker.node.call(size, key) for key in keys]
            assert (0 in found) is lost

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.parametrize("everybody", [False, True])
def test_a_state_is_lost_if_all_of_its_copies_crash(seed: int, everybody: bool) -> None:
    async def scenario() -> None:
        bank = Bank()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)
            (replica,) = owner.node.replicas("k", 1)
            down = [node for node in cluster.running if everybody or node.name in (owner.name, replica.name)]
            for node in down:
                node.crash()
            for node in down:
                await node.restart()
            assert await asker.node.call(bank.balance, "k") == 0

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.parametrize(("save", "restored"), [(False, 5), (True, 3)])
def test_a_crash_loses_only_a_change_whose_save_was_put_off(seed: int, save: bool, restored: int) -> None:
    async def scenario() -> None:
        app = Service("counters")
        counters = app.own_keys(int, replicas=1, one_at_a_time=False)

        @app.on("add", once=False)
        async def add(request: Request, amount: int, save: bool) -> int:
            own = counters.of(request)
            async with own.turn(save=save):
                own.state += amount
                return own.state

        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            [asker] = await cluster.start(1)
            await cluster.settled()
            assert await asker.node.call(add, "k", 5, save=True) == 5
            assert await asker.node.call(add, "k", -2, save=save) == 3
            cluster.owner_of("k", app).crash()
            await cluster.settled()
            assert await asker.node.call(add, "k", 0, save=True) == restored

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.parametrize(("is_lost", "restored"), [(True, 5), (False, 6)])
def test_a_checkpoint_that_was_cancelled_may_be_restored_or_not(seed: int, is_lost: bool, restored: int) -> None:
    async def scenario() -> None:
        bank = Bank()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)
            with cluster.isolate(owner):
                with trio.move_on_after(0.2) as patience:
                    await owner.node.call(bank.put, "k", 1)
                assert patience.cancelled_caught
                if is_lost:
                    owner.freeze()  # the whole machine: the kernel of a killed process would still send the copy
            if not is_lost:
                await owner.drain()
            assert await asker.node.call(bank.balance, "k") == restored

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.parametrize(("sync", "restored"), [(True, 6), (False, 5)])
def test_without_sync_a_crash_can_lose_the_last_checkpoints(seed: int, sync: bool, restored: int) -> None:
    async def scenario() -> None:
        bank = Bank(sync=sync)
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)
            await trio.sleep(5)
            (replica,) = owner.node.replicas("k", 1)
            with cluster.partition([owner], [node for node in cluster.running if node.name == replica.name]):
                assert await owner.node.call(bank.put, "k", 1) == 6
                owner.crash()
            assert await asker.node.call(bank.balance, "k") == restored

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
def test_a_malicious_member_can_replace_a_state_and_lock_a_key(seed: int) -> None:
    async def scenario() -> None:
        bank = Bank()
        async with open_sim_cluster() as cluster:
            owner, asker = await bank.open(cluster)
            (opened,) = owner.node.ownership.open_keys()
            victim = asker.node.peer(owner.name)
            forged = ["bank", b"k", opened.fence.number + 1, "liar", 1, 1, encode(1_000_000)]
            await victim.request({"ns": "swimring", "cmd": "replicate", "copies": [forged]})
            assert await asker.node.call(bank.balance, "k") == 1_000_000
            forged[2] = 2**63 - 1
            await victim.request({"ns": "swimring", "cmd": "replicate", "copies": [forged]})
            with pytest.raises(HandlerFailed, match="no fence after"):
                await asker.node.call(bank.balance, "k")

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
def test_calls_that_are_made_at_once_run_in_any_order() -> None:
    app, ran = Service("log"), list[int]()

    @app.on("note")
    async def note(request: Request, number: int) -> None:
        ran.append(number)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            await cluster.settled()
            asker = next(node for node in cluster.running if node is not cluster.owner_of("k", app))
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(asker.node.call, note, "k", number)

    run_simulation(scenario, seed=0)
    assert ran != sorted(ran) == list(range(20))
