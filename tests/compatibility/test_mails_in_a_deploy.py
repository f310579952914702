"""Three real nodes with PostgreSQL send slow mails from 100 queues during a deploy, beside the previous release."""

import itertools
import random
from contextlib import AsyncExitStack
from typing import NamedTuple

import pytest
import trio

from swimring.client import connect
from tests.compatibility.test_deploy_shapes import Fleet
from tests.compatibility.test_rolling_upgrade import ROOT
from tests.support.releases import slow_mails
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.release

QUEUES = 100
EVERY = 4.0
"""Mean seconds between the mails of a queue. So most queues have one in hand, and most appends meet that."""


class Outcome(NamedTuple):
    repeated: int
    """The mails that the provider has got again."""
    longest_append: float


async def send_mails(nursery, mesh, provider, during):
    """Append mails while ``during`` runs, and wait until the provider has them all."""
    numbers, waits, has_ended, all_appended = itertools.count(), [], False, trio.Event()
    await provider.touch()

    async def produce(queue):
        rng = random.Random(queue)
        await trio.sleep(rng.uniform(0, EVERY))
        while not has_ended:
            began = trio.current_time()
            await mesh.call(slow_mails.post, f"tenant {queue}", str(provider), next(numbers))
            waits.append(trio.current_time() - began)
            await trio.sleep_until(began + rng.uniform(0, 2 * EVERY))

    async def produce_all():
        async with trio.open_nursery() as producers:
            for queue in range(QUEUES):
                producers.start_soon(produce, queue)
        all_appended.set()

    nursery.start_soon(produce_all)  # the nodes that ``during`` starts outlast this function
    await trio.sleep(2 * EVERY)
    warming_up = len(waits)
    await during()
    has_ended = True
    await all_appended.wait()
    while len(set(sent := (await provider.read_text()).split())) < len(waits):  # noqa: ASYNC110 - other processes write
        await trio.sleep(0.5)
    return Outcome(len(sent) - len(waits), max(waits[warming_up:]))


async def deploy(version, storage, folder):
    """Return the outcomes of a rolling restart, and of stopping one node."""
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        fleet = Fleet(stack, storage, slow_mails)
        await fleet.start(1, version)
        await fleet.start(2, version)

        async def roll():
            for node in list(fleet.nodes):
                await fleet.stop([node])
                await fleet.start(1, version)
                await trio.sleep(EVERY)

        async def stop_one():
            await fleet.stop(fleet.nodes[:1])
            await trio.sleep(EVERY)

        await folder.mkdir()
        mesh = await stack.enter_async_context(connect(await fleet.nodes[0].wait_address(), cluster="shapes"))
        return [await send_mails(nursery, mesh, folder / during.__name__, during) for during in (roll, stop_one)]


async def test_a_node_that_stops_sends_no_mail_twice_and_delays_no_append(postgres, previous, tmp_path):
    with trio.fail_after(2 * HANGS):
        old_roll, old_stop = await deploy(previous, postgres.url(postgres.new_database()), trio.Path(tmp_path, "old"))
        roll, stop = await deploy(ROOT, postgres.url(postgres.new_database()), trio.Path(tmp_path, "new"))
    print(f"one node stops: {stop}, before: {old_stop}\nrolling restart: {roll}, before: {old_roll}")  # noqa: T201
    assert stop.repeated == 0
    assert stop.longest_append <= old_stop.longest_append
