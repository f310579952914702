"""A `get` that begins after `invalidate` has returned gets a newer value, and does not wait long for it."""

import pytest
import trio

from swimring.recipes import Cache
from swimring.recipes.cache.shared_loads import RESTARTS


class Row:
    """A number behind a cache, whose load takes a second."""

    def __init__(self, **options):
        self.value = 0
        self.cache = Cache("pages", int, load=self._load, fresh_for=600, **options)

    async def _load(self, key: str) -> int:
        value = self.value
        await trio.sleep(1)
        return value

    async def update(self, node):
        self.value += 1
        await self.cache.invalidate(node, "k")


@pytest.mark.parametrize("updates", [RESTARTS, RESTARTS + 2])
async def test_neither_the_answer_nor_the_near_copy_is_that_of_an_outdated_load(cluster, updates):
    row = Row(near_for=30)
    [one] = await cluster.start(1, row.cache)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(row.cache.get, one.node, "k")
        for _ in range(updates):
            await trio.sleep(0.01)
            await row.update(one.node)
        await trio.sleep(0.2)
        assert [await row.cache.get(one.node, "k") for _ in range(2)] == [updates, updates]


async def test_a_key_that_is_invalidated_all_the_time_is_served_within_four_loads(cluster):
    async def read(least):
        with trio.fail_after(4):
            assert await row.cache.get(one.node, "k") >= least

    row = Row()
    [one] = await cluster.start(1, row.cache)
    async with trio.open_nursery() as nursery:
        for tick in range(160):
            nursery.start_soon(read, row.value)
            await trio.sleep(0.05)
            if tick % 74 in {17, 35, 53, 54}:
                await row.update(one.node)
