"""States also reach their next owner beside expiring keys, in small messages, and from cordoned nodes."""

import pytest
import trio

from swimring import Request, Service
from swimring.mux import Limits


class Pages:
    def __init__(self, **options):
        self.app = app = Service("pages")
        pages = app.own_keys(str, **{"replicas": 0} | options)

        @app.on("put", once=True)
        async def put(request: Request, text: str) -> None:
            pages.of(request).state = text

        @app.on("get", idempotent=True)
        async def get(request: Request) -> str:
            return pages.of(request).state

        self.put, self.get = put, get


@pytest.mark.parametrize("end", ["crash", pytest.param("drain", marks=pytest.mark.release)])
async def test_a_running_job_keeps_its_checkpoint_beside_keys_that_expire(cluster, end):
    restored = []

    async def job(node):
        while True:
            async with node.own("cron:nightly", int, replicas=1) as own:
                restored.append(await own.restore())
                await own.checkpoint(1)
                await trio.sleep_forever()

    await cluster.start(2, Pages(replicas=1, forget_after=20).app, beside=job)
    await cluster.settled()
    await trio.sleep(60)
    owner = cluster.owner_of("cron:nightly")
    restored.clear()
    if end == "crash":
        owner.crash()
    else:
        await owner.drain()
    await trio.sleep(15)
    assert restored == [1]


@pytest.mark.parametrize(
    ("key_size", "state_size"), [(1, 2_000), pytest.param(1_000, 2_000, marks=pytest.mark.release)]
)
async def test_a_drain_splits_its_requests_to_fit_into_small_messages(cluster, key_size, state_size):
    program = Pages()
    keys = [f"{number:0{key_size}}" for number in range(60)]
    stays, leaves = await cluster.start(2, program.app, limits=Limits(message=16_384))
    await cluster.settled()
    for key in keys:
        await stays.node.call(program.put, key, "x" * state_size)
    await leaves.drain()
    assert [key for key in keys if not await stays.node.call(program.get, key)] == []


@pytest.mark.loses_data_on_purpose
async def test_a_state_that_fits_into_no_message_keeps_no_other_from_moving(cluster):
    program = Pages()
    keys = [f"page {number}" for number in range(40)]
    [leaves] = await cluster.start(1, program.app)
    for number, key in enumerate(keys):
        await leaves.node.call(program.put, key, "x" * (2_000 if number % 10 else 20_000))
    [stays] = await cluster.start(1, program.app, limits=Limits(message=16_384))
    await cluster.settled()
    await leaves.drain()
    assert [key for key in keys if not await stays.node.call(program.get, key)] == keys[::10]


async def test_a_late_standby_goes_on_with_the_states_of_cordoned_nodes(cluster):
    program = Pages(replicas=1)
    keys = [f"page {number}" for number in range(10)]
    old = await cluster.start(2, program.app)
    await cluster.settled()
    for key in keys:
        await old[0].node.call(program.put, key, "text")
    for machine in old:
        await machine.node.cordon()
    [standby] = await cluster.start(1, program.app, weight=0)
    await trio.sleep(70)
    await standby.node.update(weight=1)
    assert [await standby.node.call(program.get, key) for key in keys] == ["text"] * len(keys)
