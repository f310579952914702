"""A roll to durable keys waits for an old member that is absent, and survives one that returns after the move."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from swimring import ConfigError
from swimring.ownership.durable.announcement import Announcement, RollTimes, announce_storage, durable_keys_of
from swimring.recipes import KeyValue
from swimring.swim import Metadata
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.rolls import keys_in_memory, restart_with, storages
from tests.support.suite.tiers import all_but_first

old, new = KeyValue("kv", int, replicas=2), KeyValue("kv", int, replicas=2, durable=True)
KEYS = [f"k{number}" for number in range(12)]


async def add(node, by):
    return [await old.add(node.node, key, by) for key in KEYS]


async def values(node):
    return {await new.get(node.node, key) for key in KEYS}


def awaited(cluster):
    return {tuple(one.waits_for) for one in storages(cluster)}


@asynccontextmanager
async def roll(updated, **settings):
    """Yield three nodes whose counters are 1000, after the first ones were updated."""
    async with open_sim_cluster(rules=()) as cluster:
        nodes = await cluster.start(3, old, profile=QUICK, **settings)
        await cluster.settled()
        await add(nodes[0], 1000)
        for node in nodes[:updated]:
            await restart_with(node, new)
            await cluster.settled()
        await trio.sleep(8)
        yield cluster, *nodes


@pytest.mark.quick
@pytest.mark.parametrize("settings", all_but_first(pytest.mark.slow, [{}, {"expect": 2}]), ids=["plain", "expect"])
def test_the_move_waits_for_an_old_node_that_crashes_and_restarts(settings):
    async def main():
        async with roll(2, **settings) as (cluster, first, _, last):
            last.crash()
            await trio.sleep(20)
            assert awaited(cluster) == {("n3",)}
            await last.restart()
            await cluster.settled()
            assert keys_in_memory(cluster) == 2 * len(KEYS)
            assert set(await add(first, 1)) == {1001}
            await restart_with(last, new)
            await trio.sleep(10)
            assert (awaited(cluster), keys_in_memory(cluster), await values(first)) == ({()}, 0, {1001})

    run_simulation(main, seed=1)


@pytest.mark.parametrize("fault", ["isolate", "pause"])
def test_the_first_updated_node_moves_nothing_while_it_finds_itself_alone(fault):
    async def main():
        async with roll(1) as (cluster, first, second, _):
            with cluster.isolate(first):
                if fault == "pause":
                    first.pause()
                await trio.sleep(20)
                await add(second, 1)
                first.resume()
                await trio.sleep(20)
            await cluster.settled()
            await trio.sleep(5)
            assert await values(second) == {1001}

    run_simulation(main, seed=1)


def test_the_move_begins_when_the_dead_member_is_evicted(caplog):
    async def main():
        async with roll(2) as (cluster, first, second, last):
            last.crash()
            await trio.sleep(10)
            await restart_with(second, new)  # this life has never seen the old member alive
            await restart_with(first, new)
            await trio.sleep(70)
            assert (awaited(cluster), keys_in_memory(cluster)) == ({("n3",)}, 2 * len(KEYS))
            await first.node.evict("n3")
            await trio.sleep(10)
            assert (awaited(cluster), keys_in_memory(cluster)) == ({()}, 0)
            await cluster.power_cut()
            assert await values(first) == {1000}

    run_simulation(main, seed=1)
    assert "swimring evict n3" in caplog.text


def test_a_member_that_died_before_the_roll_does_not_count():
    async def main():
        async with roll(0) as (cluster, first, second, last):
            last.crash()
            await trio.sleep(30)
            for node in (first, second):
                await restart_with(node, new)
                await trio.sleep(3)
            await trio.sleep(10)
            assert (awaited(cluster), keys_in_memory(cluster), await values(first)) == ({()}, 0, {1000})

    run_simulation(main, seed=1)


@pytest.mark.quick
@pytest.mark.parametrize("after", all_but_first(pytest.mark.slow, [5, 200]), ids=["marks", "no marks"])
def test_an_old_node_that_returns_after_the_move_gets_the_rows(after):
    async def main():
        async with roll(3) as (cluster, first, _, last):
            await add(first, 1)
            await trio.sleep(after)
            if after > 60:  # the deploy has ended, so this is its rollback
                with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match="no longer durable")):
                    await restart_with(last, old)
                last.setup = replace(last.setup, settings={**last.setup.settings, "allow_field_changes": True})
            await restart_with(last, old)
            await cluster.settled()
            assert set(await add(first, 1)) == {1002}
            await restart_with(last, new)
            await trio.sleep(10)
            assert not any(one.blank_states for one in storages(cluster))
            await cluster.power_cut()
            assert await values(first) == {1002}

    run_simulation(main, seed=1)


def test_an_old_node_waits_for_a_row_while_the_storage_does_not_answer():
    async def main():
        async with roll(3) as (cluster, _, _, last):
            with cluster.storage_away():
                await restart_with(last, old)
                await cluster.settled()
                key = next(key for key in KEYS if cluster.owner_of(key) is last)
                with pytest.raises(trio.TooSlowError), trio.fail_after(15):
                    await old.get(last.node, key)
            assert await old.add(last.node, key, 1) == 1001

    run_simulation(main, seed=1)


@pytest.mark.parametrize(("after", "openings"), [(5, 4), (70, 1), (70, 4)])
def test_a_state_that_an_old_node_began_blank_replaces_no_row(after, openings, caplog):
    """With several openings, the blank state has had more writes than the row, and no longer shows how it began."""

    async def main():
        async with roll(3) as (cluster, first, _, last):
            await trio.sleep(after)
            await last.drain()
            forgetful = KeyValue("kv", int, replicas=2)
            forgetful.slots.idle = 1
            last.setup = replace(last.setup, services=(forgetful,), settings={**last.setup.settings, "expect": 1})
            with cluster.isolate(last):
                await last.restart()
                for _ in range(openings):
                    await add(last, 1)
                    await add(last, 1)
                    await trio.sleep(2)
            await cluster.settled()
            await trio.sleep(5)
            assert await values(first) == {1000}
            assert sum(one.blank_states for one in storages(cluster)) >= len(KEYS)
            await restart_with(last, new)
            await trio.sleep(10)
            await cluster.power_cut()
            assert await values(first) == {1000}

    run_simulation(main, seed=1)
    assert "began it blank" in caplog.text


async def state_command(node, cmd, key, **fields):
    message = {"ns": "swimring", "cmd": cmd, "service": "kv", "of": key.encode(), **fields}
    return await node.node.peer(node.name).request(message)


@pytest.mark.parametrize("stops_all", [False, True], ids=["one at a time", "all at once"])
def test_the_way_back_loses_nothing_and_a_second_roll_ignores_the_stale_rows(stops_all):
    async def main():
        async with roll(3) as (cluster, *nodes):
            exported = {key: (await state_command(nodes[0], "read_key", key))[0] for key in KEYS}
            for node in nodes if stops_all else ():
                await node.drain()
            for node in nodes:
                await restart_with(node, old)
            await cluster.settled()
            for key, state in exported.items():
                await state_command(nodes[0], "write_state", key, state=state, reminders=[], replace=False)
            assert set(await add(nodes[0], 1)) == {1001}
            await trio.sleep(10)
            for node in nodes:
                await restart_with(node, new)
                await cluster.settled()
                assert await values(node) == {1001}
            await trio.sleep(10)
            await cluster.power_cut()
            assert await values(nodes[0]) == {1001}

    run_simulation(main, seed=1)


@pytest.mark.parametrize(
    "times", [None, RollTimes(since=None, rows_from=0), RollTimes(since=1_800_000_000, rows_from=7)]
)
def test_the_times_of_a_roll_are_announced_behind_the_checksums(times):
    plain, rolling = (
        Announcement.read(announce_storage(Metadata(), "db", durable_keys_of([new.owned]), roll=one))
        for one in (None, times)
    )
    assert rolling == replace(plain, roll=times)
