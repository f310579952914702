"""A primary of PostgreSQL is lost, and its synchronous standby takes over."""

import random
from dataclasses import replace

import pytest
import trio

from swimring import CallError, StorageError
from swimring.identity import Fence
from swimring.storage import Save, Take, open_storage
from swimring.testing import CounterModel, check_linearizable, operation, record_operations
from tests.support.durable_counters import DurableCounters
from tests.support.fail_over import WAYS, open_nodes, replicated, switch_over_under_load  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixture
pytestmark = pytest.mark.slow

KEY = ("links", b"k")
SAVE = Save(key=KEY, fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True)


@pytest.mark.parametrize("way", WAYS)
async def test_calls_go_on_and_are_linearizable_through_a_switch_over(replicated, way, record_property):
    counters, keys = DurableCounters(idle=0.2), set()  # keys close and open all the time, which reads their rows

    async def work(node, number):
        rng = random.Random(number)
        keys.add(key := f"hot{rng.randrange(4)}" if rng.random() < 0.6 else f"cold{rng.randrange(40)}")
        is_write = rng.random() < 0.5
        try:
            with operation("add", key, 1) if is_write else operation("read", key) as call:
                call.result = await node.call(counters.add if is_write else counters.read, key)
        except CallError:
            return False

    async with open_nodes(3, counters.service, storage=replicated.url) as nodes:
        with record_operations() as history:
            record_property("pause", await switch_over_under_load(replicated, way, nodes, work))
            for key in keys:
                with operation("read", key) as call:
                    call.result = await nodes[0].call(counters.read, key)
    check_linearizable(history, CounterModel)
    assert all(call.ended < float("inf") for call in history), "each call is repeated until it has its answer"


async def test_no_read_comes_from_an_old_primary_that_stays_up(replicated):
    async with open_storage(replicated.url, cluster="c") as writing, open_storage(replicated.url, cluster="c") as idle:
        await writing.save([SAVE])
        assert await idle.fences([KEY]) == [SAVE.fence]
        await replicated.switch_over("read-only")
        with pytest.raises(StorageError, match="read-only") as caught:
            await writing.save([replace(SAVE, sequence=2, content=b"two")])
        assert not caught.value.maybe_executed
        await writing.save([replace(SAVE, sequence=2, content=b"two")])
        (row,) = await writing.take([Take(key=KEY, fence=Fence(2, "n2"))])
        assert (row.fence, row.content) == (Fence(2, "n2"), b"two")
        with pytest.raises(StorageError, match="read-only"):  # it has sent no write that could have failed
            await idle.fences([KEY])
        assert await idle.fences([KEY]) == [Fence(2, "n2")]


async def test_a_write_whose_wait_for_the_standby_is_cancelled_is_not_acknowledged(replicated):
    primary, waiting = replicated.primary, "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    def cancel_the_wait():
        primary.wait_until(f"SELECT true {waiting}")
        primary.execute(f"SELECT pg_cancel_backend(pid) {waiting}")

    async with open_storage(replicated.url, cluster="c") as storage, trio.open_nursery() as nursery:
        replicated.standby.freeze()
        nursery.start_soon(trio.to_thread.run_sync, cancel_the_wait)
        with pytest.raises(StorageError, match="synchronous standby") as caught:
            await storage.save([SAVE])
    assert caught.value.maybe_executed
