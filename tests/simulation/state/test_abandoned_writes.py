"""A write whose caller has given up is committed soon, unless its handler has taken it back. Later writes win."""

import random
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import trio

from swimring import Request, Service
from swimring.ownership.activation.running_calls import RunningCalls
from swimring.recipes import KeyValue
from tests.support.state.impatient_callers import check_impatient_callers
from tests.support.suite.planted_bugs import is_found

in_both_backends = pytest.mark.parametrize("durable", [False, True], ids=["memory", "durable"])


async def start_owner(cluster, service):
    await cluster.start(2, service)
    await cluster.settled()
    return cluster.owner_of("k")


def slow_commits(cluster, *, durable):
    """Let each commit take 0.2 s."""
    return cluster.slow_storage(0.1, 0.1) if durable else cluster.latency(0.1, 0.1)


@pytest.mark.quick
@in_both_backends
@pytest.mark.parametrize("earlier", [0, 1], ids=["as the leader", "behind the leader"])
async def test_a_write_that_has_timed_out_does_not_wait_for_the_next_one(cluster, durable, earlier):
    store = KeyValue("kv", int, durable=durable)
    node = (await start_owner(cluster, store)).node
    await store.put(node, "k", 0)
    with slow_commits(cluster, durable=durable):
        async with trio.open_nursery() as nursery:
            if earlier:
                nursery.start_soon(store.add, node, "k")
            with trio.move_on_after(0.05) as limit:
                await trio.sleep(0.01)
                await store.add(node, "k", 100)
        await trio.sleep(0.5)
    assert limit.cancelled_caught
    assert await store.get(node, "k") == 100 + earlier


@pytest.mark.parametrize("later", [0, 1], ids=["in flight", "queued, and joined by a later write"])
async def test_a_write_that_has_timed_out_costs_no_second_save(cluster, later):
    store = KeyValue("kv", int, durable=True)
    owner = await start_owner(cluster, store)
    node = owner.node
    ahead = next(key for key in map(str, range(100)) if cluster.owner_of(key) is owner)
    for key in ("k", ahead):
        await store.put(node, key, 0)
    before = node.statistics().ownership.storage.statements["save"].keys
    with slow_commits(cluster, durable=True):
        async with trio.open_nursery() as nursery:
            if later:
                nursery.start_soon(store.add, node, ahead)
            with trio.move_on_after(0.05):
                await trio.sleep(0.01)
                await store.add(node, "k", 100)
            await trio.sleep(0.01)
            if later:
                await store.add(node, "k")
        await trio.sleep(1)
    assert await store.get(node, "k") == 100 + later
    assert node.statistics().ownership.storage.statements["save"].keys == before + 1 + later


@pytest.mark.parametrize("later", ["changes the state", "takes its write back"])
async def test_finishing_a_write_shows_its_records_and_nothing_of_a_later_handler(cluster, later):
    bank = Service("bank")
    balances = bank.own_keys(int, durable=True)
    credits_ = balances.records("credits", int)

    @bank.on("credit", once=False)
    async def credit(request: Request) -> None:
        balances.of(request).state += 1
        credits_.of(request).append(1)
        with trio.move_on_after(0.05):
            await balances.of(request).checkpoint()
        await trio.sleep_forever()

    @bank.on("hesitate", once=False)
    async def hesitate(request: Request) -> None:
        own = balances.of(request)
        own.state += 100
        if later == "takes its write back":
            with trio.move_on_after(0):
                await own.checkpoint()
        await trio.sleep(2)
        own.state -= 100

    @bank.on("read", idempotent=True, shared=True)
    async def read(request: Request) -> tuple[int, int]:
        return balances.of(request).view, len(await credits_.of(request).page())

    node = (await start_owner(cluster, bank)).node
    await node.call(read, "k")
    with slow_commits(cluster, durable=True):
        with trio.move_on_after(0.1):
            await node.call(credit, "k")
        await trio.sleep(0.01)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.call, hesitate, "k")
            await trio.sleep(1)
            assert await node.call(read, "k") == (1, 1)


@in_both_backends
async def test_a_watcher_of_a_prefix_gets_a_key_whose_first_write_has_timed_out(cluster, durable):
    store = KeyValue("kv", int, durable=durable)
    node = (await start_owner(cluster, store)).node
    async with store.watch_prefix(node, "k") as changes:
        assert await anext(changes) == await store.get_many(node, ["k"]) == {}
        with slow_commits(cluster, durable=durable), trio.fail_after(5):
            with trio.move_on_after(0.05):
                await store.put(node, "k", 1)
            assert await anext(changes) == {"k": 1}


@pytest.mark.parametrize("one_at_a_time", [True, False])
@pytest.mark.parametrize("change", ["state", "record"])
async def test_a_write_that_its_handler_takes_back_stays_away(cluster, one_at_a_time, change):
    bank = Service("bank")
    balances = bank.own_keys(int, durable=True, one_at_a_time=one_at_a_time)
    debits = balances.records("debits", int)

    async def work():
        with trio.CancelScope(shield=True):
            await trio.sleep(0.5)

    @bank.on("debit")
    async def debit(request: Request) -> None:
        async with request.own.turn():
            await debit_in_turn(request)

    async def debit_in_turn(request):
        own = balances.of(request)
        cents = 30 if change == "state" else 0
        own.state -= cents
        if change == "record":
            debits.of(request).put("last", 30)
        try:
            await work()
            await own.checkpoint()
        except trio.Cancelled:
            await work()  # other calls end meanwhile
            own.state += cents
            if change == "record":
                debits.of(request).delete("last")
            raise

    @bank.on("read", idempotent=True, shared=True)
    async def read(request: Request) -> tuple[int, int]:
        return balances.of(request).view, len(await debits.of(request).page())

    owner = await start_owner(cluster, bank)
    other = next(one.node for one in cluster.running if one is not owner)
    with trio.move_on_after(0.2):
        await other.call(debit, "k")
    for _ in range(8):
        await trio.sleep(0.2)
        assert await other.call(read, "k") == (0, 0)
    owner.crash()
    assert await other.call(read, "k") == (0, 0)


@in_both_backends
@pytest.mark.parametrize("once", [False, True])
async def test_a_watcher_does_not_commit_a_first_value_that_its_handler_takes_back(cluster, durable, once):
    store = KeyValue("kv", int, durable=durable)

    @store.on("attempt", once=once, cancellable=once or None)
    async def attempt(request: Request) -> None:
        own = store.slots.of(request)
        before = own.state
        own.state = replace(before, version=1, value=7)
        await trio.sleep(1)
        own.state = before

    node = (await start_owner(cluster, store)).node
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, attempt, "k")
        await trio.sleep(0.5)
        async with store.watch(node, "k") as values:
            assert await anext(values) is None
    assert await store.get(node, "k") is None


@pytest.mark.three_cases
@in_both_backends
async def test_a_later_write_or_deletion_wins_and_no_stop_is_held_up(cluster, seed, durable):
    rng = random.Random(seed)
    store = KeyValue("kv", int, durable=durable)
    leaving = await start_owner(cluster, store)
    node = next(one.node for one in cluster.running if one is not leaving)
    expected = {}

    def write(key, value):
        return store.put(node, key, value) if value else store.delete(node, key)

    for key in "abcdefghijk":
        await write(key, rng.choice([None, 1]))
        with slow_commits(cluster, durable=durable):
            with trio.move_on_after(rng.uniform(0.01, 0.3)):
                await write(key, rng.choice([None, 2]))
            await trio.sleep(rng.choice([0, 0.01, 0.3]))
        expected[key] = rng.choice([None, 3])
        with trio.fail_after(8):
            if key == "k":
                await leaving.drain()
            await write(key, expected[key])
    await trio.sleep(5)
    assert {key: await store.get(node, key) for key in expected} == expected


@pytest.mark.slow
@pytest.mark.three_cases
@in_both_backends
async def test_a_history_in_which_callers_give_up_is_linearizable(cluster, seed, durable):
    async def disturb():
        await trio.sleep(random.Random(seed).uniform(0, 1))
        if seed % 3 == 1:
            await victim.drain()
        elif seed % 3 == 2:
            victim.crash()

    store = KeyValue("kv", int, durable=durable)
    *callers, victim = await cluster.start(3, store)
    await cluster.settled()
    with cluster.latency(0.001, 0.01), cluster.slow_storage(0.001, 0.02) if durable else nullcontext():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb)
            await check_impatient_callers(store, [one.node for one in callers], seed=seed, keys=10)


def test_a_planted_commit_of_no_abandoned_write_is_caught(monkeypatch):
    monkeypatch.setattr(RunningCalls, "_commit_abandoned", lambda _key: None)
    test = partial(test_a_write_that_has_timed_out_does_not_wait_for_the_next_one, durable=False, earlier=1)
    assert is_found(test, by=AssertionError)
