"""In a partition one side changes keys, and the other only reads them. The changes survive, whatever the fences."""

import trio

from swimring import Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK

KEYS = [f"k{number}" for number in range(12)]
app = Service("app")
counters = app.own_keys(int, replicas=1, idle=60)


@app.on("read", idempotent=True)
async def read(request: Request) -> int:
    return counters.of(request).state


@app.on("change", once=False)
async def change(request: Request) -> int:
    counters.of(request).state += 1
    return counters.of(request).state


@app.on("write", once=True, cancellable=True)
async def write(request: Request) -> int:
    return await change(request)


async def count_after_partition(first, second):
    """Write, call ``first`` on one side and then ``second`` on the side of the later owner, and write again."""
    async with open_sim_cluster() as cluster:
        other, owner = await cluster.start(2, app, profile=QUICK, hand_over_bandwidth=100)
        await cluster.settled()
        keys = [key for key in KEYS if owner.node.owns(key, app)]
        await owner.node.call_many(write, keys)
        with cluster.partition([other], [owner]):
            for one in (other, owner):
                await one.node.wait_ring(app, nodes=1)
            await other.node.call_many(first, keys)
            await trio.sleep(counters.idle + 1)  # so that the owner opens the keys anew, with the later fence
            await owner.node.call_many(second, keys)
        await cluster.settled()
        return {await owner.node.call(write, key) for key in keys}


def test_an_owner_that_has_only_read_gives_way_to_the_writes_of_the_other_side():
    assert run_simulation(count_after_partition, write, read, seed=1) == {3}


def test_changes_without_a_checkpoint_do_not_give_way_to_a_side_that_has_only_read():
    assert run_simulation(count_after_partition, read, change, seed=1) == {3}
