"""Streams and searches are never refused. They wait in order for as long as that serves them in time."""

import math
from collections.abc import AsyncIterator
from functools import partial

import pytest
import trio

from swimring import Channel, Request, Service
from swimring.testing import run_simulation
from tests.support.calls import queues
from tests.support.calls.caller_and_servers import with_a_caller
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("kind", ["channel", "items"])
@pytest.mark.parametrize(("queue_for", "first_needs"), [(0.5, 1.0), (None, 54.5)])
def test_streams_that_get_their_place_late_but_in_time_keep_their_order(kind, queue_for, first_needs):
    app, served = Service("printer", queue_for=queue_for), []

    @app.on("talk", at_once=1)
    async def talk(channel: Channel[float, str]) -> None:
        await trio.sleep(await channel.receive())

    @app.on("progress", at_once=1)
    async def progress(request: Request, seconds: float) -> AsyncIterator[str]:
        await trio.sleep(seconds)
        yield "done"

    @with_a_caller(app)
    async def _(caller, cluster):
        async def ask(number, seconds):
            with trio.fail_after(60):
                if kind == "channel":
                    async with caller.open(talk) as call:
                        await call.send(seconds)
                        await call.result()
                else:
                    async with caller.open(progress, None, seconds) as items:
                        assert [item async for item in items] == ["done"]
            served.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(ask, number, 1.0 if number else first_needs)
                await trio.sleep(0.1)

    assert served == list(range(6))


@pytest.mark.parametrize("pause", [0, 3])
def test_a_long_line_of_searches_that_does_not_grow_fails_none(seed, pause):
    """Twenty tasks loop, so a search takes 2 s of its 3 s. A pause disturbs the order, but only for one spell."""

    async def scenario():
        async def keep_searching():
            while (began := trio.current_time()) < counts_from + 8:
                with trio.move_on_after(3) as scope:
                    await queue.ask(0)
                assert began < counts_from or not scope.cancelled_caught

        async with queues.searches() as queue, trio.open_nursery() as nursery:
            counts_from = trio.current_time() + (22 if pause else 0)
            for _ in range(20):
                nursery.start_soon(keep_searching)
            await trio.sleep(3)
            with queue.paused():
                await trio.sleep(pause)

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize(
    ("open_queue", "limit", "limits", "least", "most"),
    all_but_first(
        pytest.mark.release,
        [
            pytest.param(partial(queues.streams, needs=1), 5, 6, 0.85, math.inf, id="streams"),
            pytest.param(
                partial(queues.streams, needs=3), 5, 16, 0.7, math.inf, id="streams that need most of their time"
            ),
            pytest.param(queues.searches, 2, 12, 0.85, math.inf, id="searches"),
            pytest.param(partial(queues.streams, load_control=False), 2, 1, 0, 0.2, id="streams without load control"),
            pytest.param(
                partial(queues.searches, load_control=False), 2, 1, 0, 0.2, id="searches without load control"
            ),
        ],
    ),
)
def test_the_goodput_of_an_overload_that_lasts(seed, open_queue, limit, limits, least, most):
    async def scenario():
        async with open_queue() as queue, trio.open_nursery() as nursery:
            queue.limit = limit
            await queue.offer(nursery, 3, limits=2)
            goodput = await queue.goodput(nursery, limits=limits)
        assert least <= goodput <= most

    run_simulation(scenario, seed=seed)
