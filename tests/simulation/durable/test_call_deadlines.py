"""A call that runs out of time because of the storage gets the cause, and no bare timeout."""

from contextlib import contextmanager
from functools import partial

import pytest
import trio

from swimring import StateUnavailable, StorageError
from swimring.testing.world.storage.database import SimulatedStorage
from tests.support.state.durable_chats import simulate


@contextmanager
def full_disk(_cluster):
    async def fail(storage, _saves):
        await trio.lowlevel.checkpoint()
        raise StorageError(storage.name, "the disk is full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedStorage, "save", fail)
        yield


TROUBLES = {
    "the disk is full": full_disk,
    "the connection was refused": lambda cluster: cluster.storage_away(),
    "no answer": lambda cluster: cluster.slow_storage(60, 60),
}


@pytest.mark.parametrize("cause", TROUBLES)
@pytest.mark.parametrize("is_open", [True, False], ids=["open", "closed"])
@pytest.mark.parametrize("seconds", [1.2, 3, 10])
def test_the_error_names_the_cause_whatever_the_time_limit(cause, is_open, seconds):
    async def scenario(cluster, chats, node):
        if is_open:
            await node.call(chats.say, "k", "first")
        with TROUBLES[cause](cluster):
            began = trio.current_time()
            with pytest.raises(StateUnavailable, match=f"simulated.*{cause}") as caught:
                await node.within(seconds).call(chats.say, "k", "second")
        assert 0.89 * seconds < trio.current_time() - began < seconds
        assert caught.value.maybe_executed == (is_open or cause != "the connection was refused")

    simulate(scenario, nodes=2)


def test_a_call_with_more_time_outlasts_the_outage_that_has_ended_another_one():
    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "first")
        async with trio.open_nursery() as nursery:
            with cluster.storage_away():
                nursery.start_soon(node.within(20).call, chats.say, "k", "patient")
                await trio.sleep(0.1)
                with pytest.raises(StateUnavailable):
                    await node.within(1).call(chats.read, "k")
        assert await chats.texts(node, "k") == ["first", "patient"]

    simulate(scenario)


def test_a_storage_that_is_slow_for_less_than_a_second_is_no_error():
    async def scenario(cluster, chats, node):
        with cluster.slow_storage(60, 60), pytest.raises(trio.TooSlowError):
            await node.within(1).call(chats.say, "k", "hello")

    simulate(scenario)


def test_a_slow_handler_has_all_its_time_and_is_not_blamed_on_the_storage():
    async def work_for(seconds, *_):
        await trio.sleep(seconds)

    async def scenario(cluster, chats, node):
        await chats.run(node.within(3), "k", partial(work_for, 2.95))
        with cluster.storage_away(), pytest.raises(trio.TooSlowError):
            await chats.run(node.within(3), "k", partial(work_for, 4))

    simulate(scenario)
