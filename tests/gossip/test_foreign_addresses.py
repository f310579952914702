"""The address of a dead member at which another cluster answers is tried less and less often, and never given up."""

import pytest
import trio

from swimring import Address
from swimring.gossip.foreign_addresses import LONGEST_PAUSE, ForeignAddresses
from swimring.security import Keyring
from swimring.swim import Status
from tests.support.membership.gossip_nodes import open_cluster, simulated

pytestmark = pytest.mark.slow

OTHER_NAME = {"cluster": "other"}
OTHER_SECRET = {"keyring": Keyring([bytes(range(32))])}


async def lose_address(cluster, settings=OTHER_NAME, *, seeds=()):
    """Return a node whose only other member has died, and the stranger that has its address."""
    survivor = await cluster.start("a", seeds=seeds)
    cluster.crash(await cluster.start("b", join=["a"]))
    await survivor.wait_sees(["b"], Status.DEAD)
    return survivor, await cluster.start("stranger", host="b", **settings)


async def attempts_at(stranger, seconds):
    stranger.recorder.refused.clear()
    await trio.sleep(seconds)
    return sum(port == "stream" for port, _reason in stranger.recorder.refused)


def test_the_pauses_double_up_to_a_bound():
    foreign, address, attempts = ForeignAddresses(), Address("b", 1), []
    for now in range(0, 3000, 100):
        if not foreign.is_paused(address, now=now):
            attempts.append(now)
            foreign.note_rejection(address, members=1, now=now)
    assert attempts == [0, 100, 200, 400, 800, 1400, 2000, 2600]
    foreign.keep_only([])
    assert not foreign.is_paused(address, now=2601)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [OTHER_NAME, OTHER_SECRET], ids=["name", "secret"])
@simulated
async def test_a_member_without_seeds_is_found_at_an_address_that_was_rarely_tried(settings):
    async with open_cluster() as cluster:
        survivor, stranger = await lose_address(cluster, settings)
        assert await attempts_at(stranger, 200) > 3
        assert await attempts_at(stranger, 200) <= 2
        cluster.crash(stranger)
        returned = await cluster.start("b", generation=2)
        with trio.fail_after(1.5 * LONGEST_PAUSE):
            await cluster.settle([survivor, returned])


@simulated
async def test_a_member_that_announces_the_address_ends_the_pauses():
    async with open_cluster() as cluster:
        survivor, stranger = await lose_address(cluster)
        await trio.sleep(200)
        while not await attempts_at(stranger, 1):  # a long pause begins
            pass
        cluster.crash(stranger)
        cluster.crash(await cluster.start("b", generation=2, join=["a"]))
        await survivor.wait_sees(["b"], Status.DEAD)
        returned = await cluster.start("b", generation=3)
        with trio.fail_after(1):
            await cluster.settle([survivor, returned])


@simulated
async def test_a_seed_has_no_pauses():
    async with open_cluster() as cluster:
        _, stranger = await lose_address(cluster, seeds=["b"])
        await trio.sleep(100)
        assert await attempts_at(stranger, 60) >= 9
