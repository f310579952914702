"""A call with ``once=True`` that has raised takes no effect later, when an earlier attempt of it arrives after all."""

from __future__ import annotations

import pytest
import trio

from swimring.ownership.deduplication.repeated_calls import Delivery
from swimring.ownership.leases.pauses import Pauses
from swimring.testing import run_simulation
from tests.support.simulation.settled_cluster import settled_cluster
from tests.support.state.late_orders import Poor, Shop


async def refused_while_the_owner_pauses(*, durable: bool) -> int:
    shop = Shop(durable=durable)
    async with settled_cluster(3, shop.wallets) as (cluster, nodes):
        owner = cluster.owner_of("ada")
        node = next(one for one in nodes if one is not owner).node
        warm = next(key for number in range(99) if cluster.owner_of(key := f"k{number}") is owner)
        await node.call(shop.total, warm)  # a connection is open, and the wallet is not
        owner.pause()
        shop.is_poor = True
        with pytest.raises(Poor):
            await node.call(shop.debit, "ada", 50)
        shop.is_poor = False
        owner.resume()
        await trio.sleep(10)
        return await node.call(shop.total, "ada")


@pytest.mark.invariant
@pytest.mark.parametrize("durable", [True, False])
def test_the_attempt_in_the_socket_of_a_paused_owner_takes_no_effect(seed, durable, monkeypatch):
    monkeypatch.setattr(Pauses, "doubts_caller", lambda *_: False)  # so only the stored error stops it
    assert run_simulation(lambda: refused_while_the_owner_pauses(durable=durable), seed=seed) == 0


def test_without_the_stored_error_that_attempt_takes_the_money(monkeypatch):
    monkeypatch.setattr(Delivery, "must_store", lambda *_: False)
    monkeypatch.setattr(Pauses, "doubts_caller", lambda *_: False)  # as if the network had delayed the attempt
    totals = (run_simulation(lambda: refused_while_the_owner_pauses(durable=True), seed=seed) for seed in range(20))
    assert 50 in totals


@pytest.mark.quick
@pytest.mark.invariant
async def test_the_late_insert_of_a_crashed_owner_takes_no_effect(cluster, seed):
    shop = Shop()
    nodes = await cluster.start(3, shop.wallets)
    await cluster.settled()
    owner = cluster.owner_of("ada")
    node = next(one for one in nodes if one is not owner).node
    await node.call(shop.total, "ada")

    async def crash_during_the_insert():
        await trio.sleep(0.2)
        assert shop.runs[50] == 1
        shop.is_poor = True
        owner.crash()

    with cluster.slow_storage(4, 4, owner):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash_during_the_insert)
            with pytest.raises(Poor):
                await node.call(shop.debit, "ada", 50)
        await trio.sleep(10)
    await cluster.power_cut()
    await cluster.settled()
    assert await cluster.askers[0].node.call(shop.total, "ada") == 0


@pytest.mark.parametrize("durable", [True, False])
async def test_a_stored_error_is_the_answer_of_its_call_and_creates_no_key(cluster, seed, durable):
    shop = Shop(durable=durable)
    nodes = await cluster.start(3, shop.wallets)
    await cluster.settled()
    owner = cluster.owner_of("ada")
    node = next(one for one in nodes if one is not owner).node
    shop.is_poor = True
    with pytest.raises(Poor) as first:
        await node.repeated_as("order", age=1).call(shop.debit, "ada", 50)
    shop.is_poor = False
    owner.crash()
    with pytest.raises(Poor) as again:
        await node.repeated_as("order", age=2).call(shop.debit, "ada", 50)
    assert again.value.args == first.value.args == (50,)
    causes = first.value.__cause__, again.value.__cause__
    assert [(one.is_stored, one.is_repeated) for one in causes] == [(True, False), (True, True)]
    assert shop.runs[50] == 1
    assert [key async for key in node.keys(shop.wallets)] == []
    assert await node.repeated_as("order", age=3, stored_errors=1).call(shop.debit, "ada", 50) == (50, "")
    assert [key async for key in node.keys(shop.wallets)] == ["ada"]


async def test_the_error_of_a_first_attempt_costs_no_save(cluster):
    shop = Shop()
    (one,) = await cluster.start(1, shop.wallets)
    await one.node.call(shop.debit, "ada", 1)
    shop.is_poor, before = True, one.node.statistics().ownership.storage.statements["save"]
    with pytest.raises(Poor) as refused:
        await one.node.call(shop.debit, "ada", 50)
    assert not refused.value.__cause__.is_stored
    assert one.node.statistics().ownership.storage.statements["save"] == before


@pytest.mark.invariant
@pytest.mark.parametrize("existed", [True, False])
async def test_a_side_that_only_stored_an_error_does_not_win_over_a_side_that_wrote(cluster, seed, existed):
    shop = Shop(durable=False)
    nodes = await cluster.start(4, shop.wallets)
    await cluster.settled()
    owner = cluster.owner_of("ada")
    writers = [owner, next(one for one in nodes if one is not owner)]
    others = [one for one in nodes if one not in writers]
    if existed:
        await owner.node.call(shop.debit, "ada", 1)
    with cluster.partition(writers, others):
        await trio.sleep(30)
        await owner.node.call(shop.debit, "ada", 7)
        shop.is_poor = True
        with pytest.raises(Poor):
            await others[0].node.repeated_as("order", age=1).call(shop.debit, "ada", 50)
    await cluster.settled()
    await trio.sleep(5)
    assert await others[0].node.call(shop.total, "ada") == 7 + existed


async def test_a_change_without_a_checkpoint_moves_with_a_key_that_had_only_a_stored_error(cluster):
    shop = Shop(durable=False)

    @shop.wallets.on("jot", once=False)
    async def jot(request) -> None:
        shop.spent.of(request).state = 3

    nodes = await cluster.start(2, shop.wallets)
    await cluster.settled()
    owner = cluster.owner_of("ada")
    node = next(one for one in nodes if one is not owner).node
    shop.is_poor = True
    with pytest.raises(Poor):
        await node.repeated_as("order", age=1).call(shop.debit, "ada", 50)
    await node.call(jot, "ada")
    await owner.drain()
    assert await node.call(shop.total, "ada") == 3
