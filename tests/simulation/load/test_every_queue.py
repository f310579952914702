"""Each queue in which the work of a user waits recovers from overload, and from a pause. Give a new queue a row."""

from functools import partial

import pytest
import trio

from swimring.testing import run_simulation
from tests.support.calls import queues

pytestmark = pytest.mark.costly

GOODPUT = {
    queues.calls: 0.85,
    queues.streams: 0.85,
    queues.computing_streams: 0.85,
    queues.turns: 0.85,
    queues.commits: 0.6,
    queues.openings: 0.6,
    queues.searches: 0.85,
    queues.records: 0.85,
    queues.dials: 0.85,
    queues.threads: 0.85,
    queues.cache_loads: 0.85,
    queues.http: 0.85,
}
"""The answers in time under three times the capacity, as a part of the capacity."""
USUAL = 0.6
"""The load before and after."""

every_queue = pytest.mark.parametrize("open_queue", GOODPUT, ids=lambda function: function.__name__)


async def after_two_limits(queue, nursery):
    await queue.offer(nursery, USUAL, limits=2)
    return await queue.offer(nursery, USUAL, limits=2)


@every_queue
def test_a_queue_serves_under_overload_and_serves_all_soon_after(open_queue, seed):
    async def scenario():
        async with open_queue() as queue, trio.open_nursery() as nursery:
            onset = await queue.offer(nursery, 3, limits=3)
            goodput = await queue.goodput(nursery, limits=3)
            later = await after_two_limits(queue, nursery)
        assert not all(onset), "this is no overload"
        assert later.count(False) == 0
        assert goodput >= GOODPUT[open_queue]

    run_simulation(scenario, seed=seed)


@every_queue
def test_a_queue_serves_all_soon_after_a_pause(open_queue, seed):
    async def scenario():
        async with open_queue() as queue, trio.open_nursery() as nursery:
            await queue.offer(nursery, USUAL, limits=1)
            with queue.paused():
                during = await queue.offer(nursery, USUAL, limits=1.5)
            later = await after_two_limits(queue, nursery)
        assert not all(during), "this is no pause"
        assert later.count(False) == 0

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize(
    ("open_queue", "limits"), [(partial(queues.openings, batch=1), 5), (queues.commits, 2)], ids=["openings", "commits"]
)
def test_statements_for_callers_that_have_left_do_not_delay_others(open_queue, limits, seed):
    """With so few answers, or in so short a time, the node hardly refuses a call."""

    async def scenario():
        async with open_queue() as queue, trio.open_nursery() as nursery:
            await queue.offer(nursery, 3, limits=limits)
            later = await after_two_limits(queue, nursery)
        assert later.count(False) == 0

    run_simulation(scenario, seed=seed)
