"""Durable keys outlast all nodes, and do what keys in memory do: deletion, expiry, reminders, followers, listing."""

from __future__ import annotations

import re

import pytest
import trio

from swimring import ConfigError, Overloaded, OwnershipLost, Request, Service, StateUnavailable, StorageError
from swimring.ownership.durable import storage_client
from swimring.ownership.durable.backend import DurableBackend
from swimring.ownership.expiry import clean_up
from swimring.storage import Save
from swimring.testing import open_sim_cluster, run_simulation
from swimring.testing.world.storage.database import SimulatedDatabase, SimulatedStorage
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.durable_counters import DurableCounters


def simulate(scenario, *, nodes=3, seed=0, state_memory=256 << 20, **options):
    """Run ``scenario(cluster, counters)`` on settled nodes, and return its result."""

    async def main():
        counters = DurableCounters(**options)
        async with open_sim_cluster() as cluster:
            await cluster.start(nodes, counters.service, profile=QUICK, state_memory=state_memory, gradual=False)
            await cluster.settled()
            return await scenario(cluster, counters)

    return run_simulation(main, seed=seed)


def other_than(cluster, key):
    return next(one for one in cluster.awake if one is not cluster.owner_of(key))


@pytest.mark.parametrize("option", [{"sync": False}, {"memory": 1000}, {"evict": True, "forget_after": 5}])
def test_options_of_keys_in_memory_are_refused(option):
    with pytest.raises(ConfigError, match=f"{next(iter(option))}.*durable"):
        Service("s").own_keys(int, durable=True, **option)


@pytest.mark.quick
def test_a_power_cut_loses_neither_states_nor_deletions(seed):
    async def scenario(cluster, counters):
        node = cluster.nodes[0].node
        for key in ("a", "a", "b"):
            await node.call(counters.add, key)
        await node.call(counters.add_without_checkpoint, "c")
        await node.call(counters.delete, "b")
        await cluster.power_cut()
        node = cluster.nodes[1].node
        assert [await node.call(counters.read, key) for key in "abc"] == [2, 0, 1]
        assert sorted([key async for key in node.keys(counters.service)]) == ["a", "c"]
        assert not any(len(one.node.ownership.store) for one in cluster.nodes)

    simulate(scenario, seed=seed)


def test_a_read_of_a_missing_key_writes_nothing_and_each_call_costs_one_statement():
    async def scenario(cluster, counters):
        node, database = cluster.nodes[0].node, cluster.database

        async def statements(handler):
            before = database.requests
            await node.call(handler, "k")
            return database.requests - before

        assert await statements(counters.read) == 1
        assert database.rows == {}
        assert [await statements(handler) for handler in (counters.add, counters.read, counters.peek)] == [1, 1, 0]
        await trio.sleep(1.1)
        assert await statements(counters.peek) == 1

    simulate(scenario, nodes=1, reminders=False)


def test_calls_of_many_keys_and_group_commit_of_one_share_statements():
    async def scenario(cluster, counters):
        node, before = cluster.nodes[0].node, cluster.database.requests
        with cluster.slow_storage(0.01, 0.01):
            async with trio.open_nursery() as nursery:
                for number in range(200):
                    nursery.start_soon(node.call, counters.add, f"k{number}")
                    nursery.start_soon(node.call, counters.add, "hot")
        assert cluster.database.requests - before < 12
        assert await node.call(counters.read, "hot") == 200

    simulate(scenario, nodes=1)


@pytest.mark.quick
def test_both_sides_of_a_partition_serve_and_lose_nothing(seed):
    async def scenario(cluster, counters):
        one, *others = cluster.nodes
        with cluster.partition([one], others):
            await trio.sleep(60)
            sums = [await node.node.call(counters.add, "k") for _ in range(5) for node in (one, others[0])]
        assert sums == list(range(1, 11))

    simulate(scenario, seed=seed)


@pytest.mark.quick
def test_a_plain_write_fails_if_the_other_side_of_a_partition_has_taken_its_key():
    async def scenario(cluster, counters):
        one, other = cluster.nodes
        with cluster.partition(one, other):
            await trio.sleep(30)
            await one.node.call(counters.add_with_checkpoint, "k")
            await other.node.call(counters.add_with_checkpoint, "k")
            with pytest.raises(OwnershipLost) as lost:
                await one.node.call(counters.add_with_checkpoint, "k")
            assert lost.value.maybe_executed
            assert await other.node.call(counters.add, "k") == 3

    simulate(scenario, nodes=2)


def test_a_handler_that_ends_right_after_a_pause_is_saved_before_its_answer():
    async def add_slowly(request: Request) -> None:
        await trio.sleep(2)
        request.own.state += 1

    async def main():
        counters = DurableCounters()
        add = counters.service.on("add_slowly", once=False)(add_slowly)
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, counters.service, profile=QUICK)
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(one.node.call, add, f"k{number}")
                await trio.sleep(1)
                one.pause()
                await trio.sleep(20)
                one.resume()
            assert len(cluster.database.rows) == 20

    run_simulation(main, seed=0)


def test_a_call_waits_for_the_storage_and_then_names_it():
    async def scenario(cluster, counters):
        node = other_than(cluster, "k").node
        with cluster.storage_away():
            began = trio.current_time()
            with pytest.raises(StateUnavailable, match=r"storage .*refused") as raised:
                await node.call(counters.add, "k")
            assert 30 <= trio.current_time() - began < 33
            assert not raised.value.maybe_executed
            with pytest.raises(StateUnavailable):
                await node.within(2).call(counters.add, "k")
            assert "refused" in cluster.owner_of("k").node.ownership_statistics().storage.failure
        await trio.sleep(6)
        assert cluster.owner_of("k").node.ownership_statistics().storage.failure is None
        assert await node.call(counters.add, "k") == 1

    simulate(scenario)


async def lose_the_answers_of_a_save(cluster, counters):
    """Return the errors of a call whose save is committed, and not acknowledged for six seconds."""
    node = other_than(cluster, "k").node
    await node.call(counters.add, "k")
    errors = []

    async def call():
        try:
            await node.call(counters.add_with_checkpoint, "k")
        except (OwnershipLost, Overloaded) as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        with cluster.slow_storage(0.1, 0.1):
            nursery.start_soon(call)
            await trio.sleep(0.15)
        with cluster.storage_away():
            await trio.sleep(6)
    assert cluster.database.rows["counter", b"k"].sequence == 2
    return errors


@pytest.mark.quick
def test_a_checkpoint_with_an_unknown_outcome_loses_the_key():
    (error,) = simulate(lose_the_answers_of_a_save)
    assert isinstance(error, OwnershipLost)
    assert error.maybe_executed
    assert "storage" in str(error)


def test_a_failed_save_that_counts_as_a_refusal_is_found(monkeypatch):
    async def keep_or_refuse(backend, lease, newest):
        try:
            return await keep(backend, lease, newest)
        except OwnershipLost as error:
            raise Overloaded(error.reason) from None

    async def confirm_each(*_arguments, **_options):  # or the confirmation of the error would find the loss
        await trio.lowlevel.checkpoint()

    keep = DurableBackend.commit
    monkeypatch.setattr(DurableBackend, "commit", keep_or_refuse)
    monkeypatch.setattr(DurableBackend, "confirm_answer", confirm_each)
    monkeypatch.setattr(DurableBackend, "_on_result", lambda *_: None)  # as after a refusal, the key stays open
    (error,) = simulate(lose_the_answers_of_a_save)
    assert isinstance(error, Overloaded)


def test_a_storage_that_takes_no_writes_ends_a_call_with_its_cause(monkeypatch):
    async def save(_storage, _saves):
        await trio.lowlevel.checkpoint()
        raise StorageError("db", "the disk is full", maybe_executed=False)

    async def scenario(cluster, counters):
        monkeypatch.setattr(SimulatedStorage, "save", save)
        with pytest.raises(StateUnavailable, match="the disk is full"):
            await other_than(cluster, "k").node.call(counters.add, "k")
        assert trio.current_time() < 50

    simulate(scenario)


def test_saves_behind_statements_that_hang_fail_in_time(monkeypatch):
    async def scenario(cluster, counters):
        async def add(key):
            with pytest.raises(OwnershipLost):
                await node.call(counters.add_with_checkpoint, key)

        node, keys = cluster.nodes[0].node, [f"k{number}" for number in range(10)]
        for key in keys:
            await node.call(counters.read, key)
        with cluster.slow_storage(100, 100), trio.fail_after(11):
            async with trio.open_nursery() as nursery:
                for key in keys:
                    nursery.start_soon(add, key)

    monkeypatch.setattr(storage_client, "_MAX_KEYS", 1)
    simulate(scenario, nodes=1)


def test_any_error_of_a_storage_fails_calls_and_not_the_node(monkeypatch):
    async def take(_storage, _takes):
        await trio.lowlevel.checkpoint()
        raise ConnectionResetError("db://ada:secret@host")

    async def scenario(cluster, counters):
        with monkeypatch.context() as patch:
            patch.setattr(SimulatedStorage, "take", take)
            with pytest.raises(StateUnavailable, match="ConnectionResetError") as raised:
                await cluster.nodes[0].node.within(2).call(counters.add, "k")
        assert "secret" not in str(raised.value)
        assert await cluster.nodes[0].node.call(counters.add, "k") == 1

    simulate(scenario, nodes=1)


async def write_after_a_purge(cluster, counters):
    """Return the value after one side has deleted a key for good, and the other one writes to its open key."""
    owner = cluster.owner_of("k")
    others = [one for one in cluster.nodes if one is not owner]
    await owner.node.call(counters.add, "k")
    with cluster.partition([owner], others):
        await trio.sleep(15)
        await others[0].node.call(counters.delete, "k")
        others[0].crash()
        others[1].crash()
        await others[0].restart()
        await trio.sleep(100)
        assert cluster.database.rows == {}
        return await owner.node.call(counters.add, "k")


@pytest.mark.parametrize("planted", [False, True])
def test_a_lease_that_had_a_row_does_not_bring_it_back(planted, monkeypatch):
    monkeypatch.setattr(clean_up, "PURGE_DELAY", 20)
    monkeypatch.setattr(clean_up, "PURGE_INTERVAL", 30)
    if planted:
        monkeypatch.setattr(storage_client, "_may_insert", lambda *_, **__: True)
    assert simulate(write_after_a_purge) == (2 if planted else 1)


def test_rows_of_deleted_and_expired_keys_are_purged_eight_days_later(monkeypatch):
    async def scenario(cluster, counters):
        node = cluster.nodes[0].node
        await trio.sleep(70)  # until the watermark is stored: without one, each start delays the purge
        for key in ("deleted", "expired", "reminded"):
            await node.call(counters.add, key)
        await node.call(counters.delete, "deleted")
        await node.call(counters.remind, "reminded", 10**6)
        await cluster.power_cut(8 * 86_400 - 400)
        await trio.sleep(100)
        assert len(cluster.database.rows) == 3
        await cluster.power_cut(1_000)
        await trio.sleep(100)
        assert [key for _, key in cluster.database.rows] == [b"reminded"]

    simulate(scenario, forget_after=100)


def test_a_key_lives_for_its_time_after_the_last_read_also_while_all_is_off():
    async def scenario(cluster, counters):
        node = cluster.nodes[0].node
        await node.call(counters.add, "read")
        await node.call(counters.add, "unused")
        for _ in range(5):
            await trio.sleep(30)
            assert await node.call(counters.read, "read") == 1
        assert [key async for key in node.keys(counters.service)] == ["read"]
        assert await node.call(counters.read, "unused") == 0
        await cluster.power_cut(75)
        assert await cluster.nodes[0].node.call(counters.read, "read") == 1
        await cluster.power_cut(90)
        assert await cluster.nodes[0].node.call(counters.read, "read") == 0

    simulate(scenario, forget_after=80)


def test_a_follower_does_not_keep_a_key_alive():
    async def scenario(cluster, counters):
        node = cluster.nodes[0].node
        await node.call(counters.add, "k")
        await trio.sleep(20)
        async with node.follow(counters.watch, "k") as values:
            with trio.fail_after(72):
                while await anext(values) == 1:
                    pass

    simulate(scenario, nodes=1, forget_after=80)


def test_a_call_that_is_cancelled_is_a_use_of_its_key():
    async def hang(request: Request) -> None:
        await trio.sleep_forever()

    async def main():
        counters = DurableCounters(forget_after=80)
        wait = counters.service.on("hang")(hang)
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, counters.service, profile=QUICK)
            await one.node.call(counters.add, "k")
            await trio.sleep(51)
            with trio.move_on_after(0.1):
                await one.node.call(wait, "k")
            await trio.sleep(70)
            await cluster.power_cut()
            assert await one.node.call(counters.read, "k") == 1

    run_simulation(main, seed=0)


@pytest.mark.quick
def test_idle_keys_are_closed_to_free_space():
    async def scenario(cluster, counters):
        node = cluster.nodes[0].node
        for number in range(200):
            await node.call(counters.add, f"k{number}")
            await node.call(counters.read, "hot")
            assert node.ownership_statistics().storage.open_bytes < 220_000
        assert {b"hot", b"k199"} <= {one.key for one in node.ownership.open_keys()}
        assert await node.call(counters.add, "k0") == 2

    simulate(scenario, nodes=1, state_memory=200_000)


def test_a_listing_has_each_key_of_a_prefix_once_from_any_node():
    async def scenario(cluster, counters):
        keys = [f"a{number}" for number in range(1_200)]
        async with trio.open_nursery() as nursery:
            for key in (*keys, "b", "memory:1"):
                nursery.start_soon(cluster.nodes[0].node.call, counters.add, key)
        (stranger,) = await cluster.start(1, Service("other"), profile=QUICK)
        await cluster.settled()
        for node in (stranger.node, cluster.nodes[1].node):
            assert sorted([key async for key in node.keys("counter", prefix="a")]) == sorted(keys)
            assert sorted([key async for key in node.keys("counter")]) == sorted([*keys, "b", "memory:1"])

    simulate(scenario, nodes=2, keys=re.compile("^(?!memory:)"))


def test_a_follower_of_a_key_that_the_other_side_has_taken_gets_its_changes():
    async def scenario(cluster, counters):
        owner, other = cluster.owner_of("k"), other_than(cluster, "k")
        await owner.node.call(counters.add, "k")
        async with owner.node.follow(counters.watch, "k") as values:
            assert await anext(values) == 1
            with cluster.isolate([owner]):
                await trio.sleep(15)
                await other.node.call(counters.add, "k")
                with trio.fail_after(7):
                    assert await anext(values) == 2

    simulate(scenario)


def test_a_drain_saves_what_a_cancelled_handler_has_changed(seed):
    async def scenario(cluster, counters):
        node = other_than(cluster, "k").node
        with trio.move_on_after(1):
            await node.call(counters.add_and_hang, "k")
        with cluster.slow_storage(0.2, 0.3, [cluster.owner_of("k")]):
            await cluster.owner_of("k").drain()
        assert await node.call(counters.read, "k") == 1

    simulate(scenario, seed=seed)


@pytest.mark.costly
def test_rolling_restarts_fail_no_call(seed):
    async def scenario(cluster, counters):
        async def add(node, number):
            await node.call(counters.add_with_checkpoint, f"k{number % 7}")

        with cluster.slow_storage(0.002, 0.02):
            async with cluster.load(add, rate=30) as load:
                for node in cluster.nodes:
                    await trio.sleep(2)
                    await node.drain()
                    await node.restart()
        assert load.failed == 0
        total = sum([await cluster.nodes[0].node.call(counters.read, f"k{number}") for number in range(7)])
        assert load.acknowledged <= total <= len(load.records)

    simulate(scenario, seed=seed)


def test_a_block_that_owns_a_durable_key_shares_its_row():
    async def scenario(cluster, counters):
        async with cluster.owner_of("k").node.own("k", int) as own:
            await own.checkpoint(41)
        await cluster.power_cut()
        assert await cluster.nodes[0].node.call(counters.add, "k") == 42

    simulate(scenario)


# ---------------------------------------------------------------------------------------------------------- reminders


def test_reminders_run_on_time_in_closed_keys_and_at_once_after_a_power_cut(seed):
    async def scenario(cluster, counters):
        began = trio.current_time()
        for key, after in (("soon", 0.5), ("closed", 47), ("off", 70), ("later", 200)):
            await cluster.nodes[0].node.call(counters.remind, key, after)
        await trio.sleep(60)
        await cluster.power_cut(100)
        await trio.sleep(60)
        times = {run.key: run.began - began for run in counters.runs}
        assert times == pytest.approx({"soon": 0.5, "closed": 47, "off": 162, "later": 200}, abs=4)
        assert times["closed"] == pytest.approx(47, abs=0.2)
        assert len(counters.runs) == 4
        assert all(row.due_in is None for row in cluster.database.rows.values())

    simulate(scenario, seed=seed, idle=5)


def test_a_backlog_of_more_than_a_page_of_reminders_runs():
    async def scenario(cluster, counters):
        node = cluster.nodes[0]
        async with trio.open_nursery() as nursery:
            for number in range(1_100):
                nursery.start_soon(node.node.call, counters.remind, f"k{number}", 50)
        await cluster.power_cut(100)
        await trio.sleep(60)
        assert len({run.key for run in counters.runs}) == len(counters.runs) == 1_100

    simulate(scenario, nodes=1, state_memory=1_000_000, job=1.0)


def test_a_long_job_runs_on_one_side_of_a_partition(seed):
    async def scenario(cluster, counters):
        owner = cluster.owner_of("k")
        await owner.node.call(counters.remind, "k", 30)
        with cluster.isolate([owner]):
            await trio.sleep(200)
        assert [(run.attempt, run.has_ended) for run in counters.runs] == [(1, True)]

    simulate(scenario, seed=seed, job=100.0)


def test_a_job_whose_key_a_call_has_taken_runs_again_after_it_was_cancelled(seed):
    async def scenario(cluster, counters):
        owner, other = cluster.owner_of("k"), other_than(cluster, "k")
        await owner.node.call(counters.remind, "k", 1)
        with cluster.isolate([owner]):
            await trio.sleep(20)
            await other.node.call(counters.add, "k")
            await trio.sleep(200)
        first, second = counters.runs
        assert (first.has_ended, second.has_ended) == (False, True)
        assert first.left <= second.began

    simulate(scenario, seed=seed, job=100.0)


def test_a_job_that_was_taken_over_runs_after_a_pause_of_its_new_owner():
    async def scenario(cluster, counters):
        owner = cluster.owner_of("k")
        (other,) = (one for one in cluster.nodes if one is not owner)
        keys = [key for number in range(40) if cluster.owner_of(key := f"k{number}") is owner]
        for key in keys:
            await owner.node.call(counters.remind, key, 0)
        await trio.sleep(1)
        owner.freeze()
        for key in keys:
            await other.node.call(counters.add, key)
        other.pause()
        await trio.sleep(40)
        other.resume()
        await trio.sleep(5)
        assert sorted(run.key for run in counters.runs if run.attempt == 2) == sorted(keys)

    simulate(scenario, nodes=2, job=100.0, idle=600)


@pytest.mark.parametrize("end", ["crash", "drain"])
def test_a_job_goes_on_at_once_when_its_node_is_known_to_have_ended(end):
    async def scenario(cluster, counters):
        owner = cluster.owner_of("k")
        await owner.node.call(counters.remind, "k", 0)
        await trio.sleep(12)
        owner.crash() if end == "crash" else await owner.drain()
        await trio.sleep(4)
        assert [run.attempt for run in counters.runs] == [1, 2]

    simulate(scenario, job=100.0)


def test_a_job_that_ends_its_nodes_is_parked(caplog):
    async def scenario(cluster, counters):
        await cluster.nodes[0].node.call(counters.remind, "k", 0)
        for _ in range(5):
            await trio.sleep(5)
            await cluster.power_cut()
        assert len(counters.runs) == 3

    simulate(scenario, nodes=1, job=100.0)
    assert "is parked" in caplog.text


# -------------------------------------------------------------------------------------------------------- one storage


@pytest.mark.quick
def test_a_node_with_another_storage_does_not_start():
    async def scenario(cluster, counters):
        ours, cluster.database = cluster.database, SimulatedDatabase(99)
        with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match=f"{ours.id}.*{cluster.database.id}")):
            await cluster.start(1, counters.service, profile=QUICK)
        assert await cluster.nodes[0].node.call(counters.add, "k") == 1

    simulate(scenario, nodes=2)


@pytest.mark.quick
def test_running_nodes_that_meet_another_storage_refuse_durable_calls():
    async def scenario(cluster, counters):
        first = cluster.nodes[0]
        await first.node.call(counters.add, "k")
        cluster.database = SimulatedDatabase(99)
        with cluster.isolate([first]):
            await cluster.start(1, counters.service, profile=QUICK)
        await cluster.settled()
        with pytest.raises(StateUnavailable, match="need the same storage"):
            await first.node.within(5).call(counters.read, "k")

    simulate(scenario, nodes=1)


def test_a_service_with_durable_keys_can_be_added_to_a_running_node():
    async def main():
        counters = DurableCounters()
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, Service("other"))
            assert one.node.ownership_statistics().storage is None
            await one.node.add_service(counters.service)
            assert await one.node.call(counters.add, "k") == 1
            assert list(cluster.database.rows) == [("counter", b"k")]

    run_simulation(main, seed=0)


def test_a_damaged_row_fails_its_own_calls_only():
    async def scenario(cluster, counters):
        node = cluster.nodes[0].node
        await node.call(counters.add, "k")
        await trio.sleep(10)
        row = cluster.database.rows["counter", b"k"]
        assert cluster.database.save(Save(key=row.key, fence=row.fence, sequence=row.sequence, content=b"\x02later"))
        with pytest.raises(Exception, match="a later release"):
            await node.call(counters.add, "k")
        assert await node.call(counters.add, "other") == 1

    simulate(scenario, idle=1)


async def test_the_log_says_what_a_key_loses_whose_budget_is_over(cluster, caplog):
    counters, keys = DurableCounters(budget=1), [f"k{number}" for number in range(8)]

    async def hang(key):
        with pytest.raises(OwnershipLost):
            await first.node.call(counters.add_and_hang, key)
        found.append(await first.node.call(counters.read, key))

    (first,), found = await cluster.start(1, counters.service), []
    with trio.move_on_after(10):
        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(hang, key)
            await trio.sleep(1)
            await cluster.start(1, counters.service, gradual=False)
    assert found == [0] * caplog.text.count("changes since its last checkpoint are lost") != []
