"""A durable key that is only read has its use in its row, to the hour, and no call pays for that."""

from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio

from swimring import Reminder, Request, Service, StorageError
from swimring.testing.world.storage.database import SimulatedStorage

MINUTE, HOUR, DAY = 60, 3600, 86_400


class Links:
    def __init__(self, forget_after=None):
        self.app = app = Service("links")
        links = app.own_keys(str, durable=True, forget_after=forget_after)

        @app.on("put", once=True)
        async def put(request: Request, remind_in: int = 0) -> None:
            links.of(request).state = "target"
            if remind_in:
                await links.of(request).remind("ring", after=remind_in)

        @app.on("get", idempotent=True)
        async def get(request: Request) -> str:
            return links.of(request).state

        @app.on("download", idempotent=True, shared=True)
        async def download(request: Request) -> AsyncIterator[str]:
            while True:
                yield links.of(request).state
                await trio.sleep(10 * MINUTE)

        @links.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            pass

        self.put, self.get, self.download = put, get, download


CALLS = Links()


class Saves:
    """Notes the time of each saved key, and can fail or delay the statements."""

    def __init__(self, monkeypatch):
        self.times = []
        self.error = None
        self.delay = 0
        save = SimulatedStorage.save

        async def watched(storage, saves):
            await trio.sleep(self.delay)
            if self.error is not None:
                raise self.error
            self.times += [trio.current_time() for one in saves if one.key[0] == "links"]
            return await save(storage, saves)

        monkeypatch.setattr(SimulatedStorage, "save", watched)


@pytest.fixture
def saves(monkeypatch):
    return Saves(monkeypatch)


async def deploy(cluster, old, forget_after):
    [new] = await cluster.start(1, Links(forget_after).app)
    await cluster.settled()
    await old.drain()
    return new


@pytest.mark.parametrize(("before", "after"), [(None, 2 * DAY), (90 * DAY, DAY)], ids=["added", "lowered"])
async def test_a_new_ttl_ends_the_unused_keys_and_not_those_that_are_read(cluster, before, after):
    [one] = await cluster.start(1, Links(before).app)
    for key in ("read", "unused"):
        await one.node.call(CALLS.put, key)
    for _ in range(3):
        await trio.sleep(DAY)
        await one.node.call(CALLS.get, "read")
    one = await deploy(cluster, one, after)
    assert [await one.node.call(CALLS.get, key) for key in ("read", "unused")] == ["target", ""]


async def test_a_stream_that_lasts_for_over_an_hour_is_a_use(cluster):
    [one] = await cluster.start(1, Links().app)
    await one.node.call(CALLS.put, "key")
    async with one.node.open(CALLS.download, "key") as items:
        for _ in range(8):
            await items.receive()
        assert cluster.database.rows["links", b"key"].age <= HOUR


async def test_keys_of_one_import_are_saved_once_in_the_hour_and_not_together(cluster, saves):
    [one] = await cluster.start(1, Links().app)
    keys = [f"link-{number}" for number in range(60)]
    for key in keys:
        await one.node.call(CALLS.put, key)
    saves.times.clear()
    began = trio.current_time()
    for _ in range(8):
        await trio.sleep(10 * MINUTE)
        round_began = trio.current_time()
        for key in keys:
            await one.node.call(CALLS.get, key)
        await trio.sleep(1)
        assert max(row.age for row in cluster.database.rows.values()) <= HOUR + trio.current_time() - round_began
    by_round = Counter((time - began) // (10 * MINUTE) for time in saves.times)
    assert len(saves.times) <= 1.5 * len(keys)  # in 80 minutes
    assert max(by_round.values()) <= len(keys) / 3


async def test_no_read_saves_a_key_that_was_just_written_is_missing_or_has_a_reminder(cluster, saves):
    [one] = await cluster.start(1, Links().app)
    await one.node.call(CALLS.put, "reminded", DAY)
    await trio.sleep(2 * HOUR)
    await one.node.call(CALLS.put, "written")
    saves.times.clear()
    await trio.sleep(50)
    for key in ("written", "missing", "reminded"):
        await one.node.call(CALLS.get, key)
    await trio.sleep(1)
    assert saves.times == []


async def test_the_read_does_not_wait_for_the_save(cluster, saves):
    [one] = await cluster.start(1, Links().app)
    await one.node.call(CALLS.put, "key")
    await trio.sleep(2 * HOUR)
    saves.times.clear()
    saves.delay = 3
    with trio.fail_after(1):
        await one.node.call(CALLS.get, "key")
    await trio.sleep(4)
    assert len(saves.times) == 1


async def test_reads_go_on_while_the_storage_refuses_the_save_and_a_later_one_repeats_it(cluster, saves):
    [one] = await cluster.start(1, Links().app)
    for key in ("key", "closed"):
        await one.node.call(CALLS.put, key)
    await trio.sleep(2 * HOUR)
    saves.error = StorageError("simulated", "the disk is full")
    with trio.fail_after(11):
        for _ in range(20):
            assert await one.node.call(CALLS.get, "key") == "target"
            await trio.sleep(0.3)
        assert await one.node.call(CALLS.get, "closed") == "target"
    saves.error = None
    await trio.sleep(2 * MINUTE)
    await one.node.call(CALLS.get, "key")
    await trio.sleep(1)
    assert cluster.database.rows["links", b"key"].age < 2


async def test_a_key_whose_use_cannot_be_saved_still_closes(cluster, saves):
    [one] = await cluster.start(1, Links().app)
    await one.node.call(CALLS.put, "key")
    await trio.sleep(2 * HOUR)
    saves.error = StorageError("simulated", "the disk is full")
    await one.node.call(CALLS.get, "key")
    with trio.fail_after(15):
        await one.drain()
