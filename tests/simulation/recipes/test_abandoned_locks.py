"""A caller that does not wait gets the lock of a holder that has long been dead, and never that of a living one."""

import pytest
import trio

from swimring.recipes import Locked, Locks

locks = Locks("locks", durable=True, lease=15)


async def try_lock(node):
    """Return whether the lock was free, and how long the answer took."""
    began = trio.current_time()
    try:
        async with locks.hold(node, "report", wait=False):
            return True, trio.current_time() - began
    except Locked:
        return False, trio.current_time() - began


async def cut_power_under_a_holder(cluster):
    machines = await cluster.start(2, locks)
    holder = await machines[0].node.call(locks._take, "report", -1, 1)
    await cluster.power_cut()
    await cluster.settled()
    return machines[1].node, holder


@pytest.mark.quick
async def test_the_lock_is_free_long_after_a_power_cut(cluster):
    node, _ = await cut_power_under_a_holder(cluster)
    await trio.sleep(3_600)
    assert await try_lock(node) == (True, pytest.approx(15, abs=0.5))
    assert await try_lock(node) == (True, pytest.approx(0, abs=0.5))


async def test_a_new_owner_refuses_at_once(cluster):
    node, _ = await cut_power_under_a_holder(cluster)
    assert await try_lock(node) == (False, pytest.approx(0, abs=0.5))


async def test_a_renewal_ends_the_wait(cluster):
    node, holder = await cut_power_under_a_holder(cluster)
    await trio.sleep(60)

    async def renew():
        await trio.sleep(4)
        assert await node.call(locks._renew, "report", holder.ticket)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(renew)
        assert await try_lock(node) == (False, pytest.approx(4, abs=0.5))
    assert await try_lock(node) == (False, pytest.approx(0, abs=0.5))


async def test_a_holder_on_the_other_side_of_a_partition_keeps_its_lock(cluster):
    first, second = await cluster.start(2, locks)
    with cluster.partition([first], [second]):
        await trio.sleep(60)
        async with locks.hold(first.node, "report"):
            for _ in range(3):
                is_free, seconds = await try_lock(second.node)
                assert (is_free, seconds < 16) == (False, True)
                await trio.sleep(40)
