"""Work outside of handlers that a leaving node waits for."""

import math

import pytest
import trio

from examples.counter import add, app
from swimring import NodeClosed


async def work_while_leaving(cluster, seconds):
    """Return how long the first node took to leave, how long a call of its key took meanwhile, and the last answer."""
    leaving, staying = await cluster.start(2, app, hand_over_within=60)
    await cluster.settled()
    node, answers = leaving.node, []
    key = next(key for key in map(str, range(100)) if node.owns(key))
    await node.call(add, key)

    async def work():
        with node.delay_leaving():
            await trio.sleep(seconds)
            answers.append(await node.call(add, key))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        began = trio.current_time()
        async with trio.open_nursery() as draining:
            draining.start_soon(leaving.drain)
            await trio.sleep(3)
            assert staying.node.owns(key)
            with trio.fail_after(1):
                assert await staying.node.call(add, key) == 2
        nursery.cancel_scope.cancel()
    with pytest.raises(NodeClosed):
        await node.call(add, key)
    return trio.current_time() - began, answers


async def test_keys_move_at_once_and_the_node_stays_and_calls_until_the_block_ends(cluster):
    took, answers = await work_while_leaving(cluster, 40)
    assert 40 <= took < 45
    assert answers == [3]


async def test_a_block_that_does_not_end_is_cut_off_after_hand_over_within_and_logged(cluster, caplog):
    took, answers = await work_while_leaving(cluster, math.inf)
    assert 60 <= took < 65
    assert answers == []
    assert "raise hand_over_within from 60 s" in caplog.text
