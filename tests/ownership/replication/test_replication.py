"""Checkpoints share the requests to a replica, one timer, and the tasks that send."""

from __future__ import annotations

from functools import partial

import trio
import trio.testing

from swimring.codec import decode
from swimring.ownership.replication.replication import REPLACE_AFTER
from swimring.service import Service
from tests.support.state.ownership_nodes import JOURNEY, open_nodes


def keys_of(node) -> list[str]:
    keys = (f"k{number}" for number in range(100))
    return [key for key in keys if node.rings.owner("kv", key).name == node.name]


async def add(own) -> int:
    own.state += 1
    await own.checkpoint()
    return own.state


class Spawns(trio.abc.Instrument):
    def __init__(self) -> None:
        self.names = []

    def task_spawned(self, task) -> None:
        self.names.append(task.name)


async def test_merged_writes_of_a_hot_key_take_less_than_a_tenth_of_a_message_each(autojump_clock) -> None:
    owned = Service("kv").own_keys(int, replicas=2)
    async with open_nodes("a", "b", "c") as (a, b, c):
        write = partial(a.ownership.run, owned, keys_of(a)[0], add, access="pure")

        async def writer() -> None:
            for _ in range(10):
                await write()

        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(writer)
        assert await write() == 1_001
        assert b.asked["replicate"] + c.asked["replicate"] < 50


async def test_checkpoints_in_a_row_start_no_tasks_and_leave_none(autojump_clock) -> None:
    owned, spawns = Service("kv").own_keys(int, replicas=2), Spawns()
    async with open_nodes("a", "b", "c") as (a, _, _):
        write = partial(a.ownership.run, owned, keys_of(a)[0], add)
        await write()
        trio.lowlevel.add_instrument(spawns)
        for _ in range(10):
            await write()
        trio.lowlevel.remove_instrument(spawns)
        assert spawns.names == []
        await trio.sleep(2 * REPLACE_AFTER)
        assert [task.name for task in a.ownership._context.nursery.child_tasks if "replication" in task.name] == []


async def test_a_slow_replica_is_replaced_in_time_and_gets_only_the_newest_copy_of_a_key(autojump_clock) -> None:
    owned = Service("kv").own_keys(int, replicas=1)
    async with open_nodes("a", "b", "c") as nodes:
        a, key, answers = nodes[0], keys_of(nodes[0])[0], trio.Event()
        slow = next(one for one in nodes if one.name == a.rings.ring("kv").owners(key, 2)[1])
        await a.ownership.run(owned, key, add)
        answer = slow.answer

        async def answer_late(cmd, **fields):
            await answers.wait()
            return await answer(cmd, **fields)

        slow.answer = answer_late
        for _ in range(4):
            await trio.sleep(REPLACE_AFTER / 3)  # so that the timer is not due by chance
            began = trio.current_time()
            await a.ownership.run(owned, key, add)
            assert REPLACE_AFTER <= trio.current_time() - began < REPLACE_AFTER + 3 * JOURNEY
        answers.set()
        await trio.sleep(5 * JOURNEY)
        batches = [decode(fields)["copies"] for cmd, fields, _ in slow.said if cmd == "replicate"]
        assert [[copy[4] for copy in batch] for batch in batches[:3]] == [[1], [2], [5]]


async def test_a_checkpoint_without_replicas_is_a_point_of_cancellation(autojump_clock) -> None:
    async def write(own) -> None:
        for _ in range(3):
            with trio.testing.assert_checkpoints():
                await own.checkpoint()

    async with open_nodes("a") as (a,):
        await a.ownership.run(Service("kv").own_keys(int, replicas=0), "k", write)
