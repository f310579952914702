"""One member finds the rows of ended keys, and their owners delete them."""

import re

import pytest
import trio

from swimring.observe import metrics
from swimring.ownership.expiry import clean_up
from swimring.testing.world.storage.database import SimulatedStorage
from tests.support.state.durable_chats import Chat, Chats, simulate, start, stored_records

KEYS = [f"k{number}" for number in range(20)]


@pytest.fixture(autouse=True)
def _soon(monkeypatch):
    monkeypatch.setattr(clean_up, "PURGE_DELAY", 10.0)
    monkeypatch.setattr("swimring.ownership.durable.expiry_watermarks.RECEIPT_LASTS", 10.0)
    monkeypatch.setattr(clean_up, "PURGE_INTERVAL", 30.0)
    monkeypatch.setattr(clean_up, "SWEEP_INTERVAL", 10.0)


def statistics(cluster):
    return [one.node.ownership_statistics().storage for one in cluster.running]


def backlog(cluster):
    families = [family for one in statistics(cluster) for family in metrics._storage(one)]
    samples = [
        one for family in families if family.name == "swimring_storage_backlog_seconds" for one in family.samples
    ]
    return {duty: max(one.value for one in samples if one.labels == {"duty": duty}) for duty in ("purge", "sweep")}


def test_one_member_scans_and_each_owner_deletes_its_closed_keys(monkeypatch, seed):
    scanners, scan = set(), SimulatedStorage.scan

    async def note_scan(storage, service, selection, **options):
        if service == "chats" and isinstance(selection, clean_up.Ended):
            scanners.add(storage._host)
        return await scan(storage, service, selection, **options)

    async def stay_open(own, records):
        await trio.sleep_forever()

    async def scenario(cluster, chats, node):
        await trio.sleep(1)
        monkeypatch.setattr(SimulatedStorage, "scan", note_scan)
        for key in KEYS:
            await node.call(chats.say, key, "hello")
            await node.call(chats.delete, key)
        with trio.move_on_after(65):
            async with trio.open_nursery() as nursery:
                for key in KEYS[:5]:
                    nursery.start_soon(chats.run, node, key, stay_open, "shared")
                await trio.sleep(64)
                assert sorted(key.decode() for _, key in cluster.database.rows) == KEYS[:5]
        purged = [one.purged_rows for one in statistics(cluster)]
        assert (len(scanners), sum(purged), min(purged) > 0, stored_records(cluster)) == (1, 15, True, 0)

    simulate(scenario, nodes=3, seed=seed, idle=1)


def test_each_declaration_of_a_service_has_its_own_limit():
    async def scenario(cluster, _chats, _node):
        await cluster.nodes[0].drain()
        chats = Chats(keys=re.compile("^a"), forget_after=5, idle=1)
        lasting = chats.service.own_keys(Chat, durable=True, idle=1)

        @chats.service.on("touch", once=False)
        async def touch(request):
            request.own.state.count += 1

        (one,) = await start(cluster, chats)
        for key in "ab":
            await one.node.call(touch, key)
        await trio.sleep(100)
        assert ([*cluster.database.rows], lasting.has("b")) == ([("chats", b"b")], True)

    simulate(scenario)


def test_the_backlog_grows_while_a_round_cannot_end():
    async def scenario(cluster, chats, node):
        await trio.sleep(25)
        assert backlog(cluster) == {"purge": 0, "sweep": 0}
        with cluster.storage_away():
            await trio.sleep(100)
            assert all(85 < seconds <= 100 for seconds in backlog(cluster).values())
        await trio.sleep(32)
        assert backlog(cluster) == {"purge": 0, "sweep": 0}

    simulate(scenario, nodes=2)
