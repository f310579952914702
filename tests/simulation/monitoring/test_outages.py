"""An outage of the database is reported from its first failed write to its end, and its symptoms share one card."""

import logging
from contextlib import suppress

import pytest
import trio

from swimring import CallError, Request, Service, StorageError
from swimring._internal.failure_codes import FailureCode, with_failure_code
from swimring.storage import Page, RowsLocked
from swimring.testing.world.storage.database import SimulatedStorage
from tests.support.monitoring.admin_ports import start_ports
from tests.support.monitoring.marked_shop import nap, shop

bank = Service("bank")
balances = bank.own_keys(int, durable=True)


@bank.on("add", once=True)
async def add(request: Request) -> None:
    balances.of(request).state += 1


async def try_call(node, seconds, *call):
    with suppress(CallError), trio.move_on_after(seconds):
        await node.call(*call)


def failure_of(member):
    return member.node.ownership_statistics().storage.failure


@pytest.mark.parametrize("statement", ["take", "save"])
async def test_a_read_ends_no_failure_of_writes_and_an_idle_node_notices_the_end(
    cluster, monkeypatch, caplog, statement
):
    async def refuse(_storage, _batch):
        await trio.sleep(0.01)
        raise StorageError("db", "no writes")

    caplog.set_level(logging.INFO, "swimring.storage")
    (member,) = await cluster.start(1, bank)
    with monkeypatch.context() as patch:
        patch.setattr(SimulatedStorage, statement, refuse)
        await try_call(member.node, 2, add, "ada")
        for _ in range(10):
            await trio.sleep(6)
            assert [key async for key in member.node.keys(bank)] == []
            assert failure_of(member) == "no writes"
    await trio.sleep(6)
    assert failure_of(member) is None
    assert [record.event for record in caplog.records if record.name == "swimring.storage"] == [
        "storage.failed", "storage.recovered",
    ]  # fmt: skip


class TablePerService:
    """A storage of a program, which has no place for a key of another service."""

    kind = name = "tables"
    id = "0123456789abcdef"

    def __init__(self, broken):
        self.broken = broken
        self.keys = set()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        pass

    async def _write(self, statement, batch):
        await trio.sleep(0.01)
        self.keys.update(write.key for write in batch)
        if statement == self.broken or any(write.key[0] != "bank" for write in batch):
            raise StorageError(self.name, "no such table", maybe_executed=False)

    async def take(self, takes):
        await self._write("take", takes)
        return [None] * len(takes)

    async def save(self, saves):
        await self._write("save", saves)
        return [True] * len(saves)

    async def fences(self, keys):
        return [None] * len(keys)

    async def scan(self, *_selection, **_options):
        return Page(rows=[], after=None)

    async def purge(self, _keys, _ended):
        return 0


@pytest.mark.parametrize("statement", ["take", "save"])
async def test_a_storage_of_the_program_gets_no_made_up_write_and_recovers_while_idle(cluster, statement):
    storage = TablePerService(broken=statement)
    (member,) = await cluster.start(1, bank, storage=storage)
    for _ in range(10):
        await try_call(member.node, 2, add, "ada")
        assert failure_of(member) == "no such table"
    await trio.sleep(20)
    storage.broken = None
    await trio.sleep(6)
    assert storage.keys == {("bank", b"ada")}
    assert failure_of(member) is None


async def test_a_lock_that_blocks_only_saves_is_reported_although_the_key_opens_again(cluster, monkeypatch):
    async def meet_lock(_storage, saves):
        await trio.sleep(0.5)
        raise RowsLocked("db", "an index is built", keys=[save.key for save in saves])

    (member,) = await cluster.start(1, bank)
    monkeypatch.setattr(SimulatedStorage, "save", meet_lock)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(try_call, member.node, 20, add, "ada")
        await trio.sleep(2)
        for _ in range(60):
            await trio.sleep(0.25)
            assert member.node.ownership_statistics().storage.row_lock == "an index is built"


async def test_a_full_disk_is_reported_between_rare_calls_although_probes_succeed(cluster, monkeypatch):
    save = SimulatedStorage.save

    async def save_without_space(storage, saves):
        if any(row.content for row in saves):
            raise with_failure_code(FailureCode.DISK_FULL, StorageError("db", "no space"))
        return await save(storage, saves)

    (member,) = await cluster.start(1, bank)
    monkeypatch.setattr(SimulatedStorage, "save", save_without_space)
    for _ in range(3):
        await try_call(member.node, 1, add, "ada")
        await trio.sleep(25)
        assert failure_of(member) == "no space"
    await trio.sleep(20)
    assert failure_of(member) is None


async def test_the_symptoms_of_an_outage_share_one_card_and_another_service_keeps_its_own(cluster):
    port, _ = await start_ports(cluster, 2, bank, shop)
    for key in "abc":
        await port.node.call(add, key)
    with cluster.storage_away():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(try_call, port.node, 1, nap, "k", 5)
            for key in "abcdef":
                for seconds in 0.5, 3, 20:
                    nursery.start_soon(try_call, port.node, seconds, add, key)
        cause, *others = await port.groups()
    assert cause["check"] == "storage"
    assert {
        group["title"]: {subject["name"] for case in group["cases"] for subject in case["subjects"]} for group in others
    } == {"Calls fail or wait because of the database": {"bank add"}, "Calls time out": {"shop nap"}}
    await trio.sleep(12)
    assert {group["title"] for group in await port.groups()} == {
        "Calls have failed in an outage of the database",
        "Calls time out",
    }
