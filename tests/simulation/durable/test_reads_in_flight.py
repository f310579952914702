"""How many reads a node gives its storage at once, and how long each may wait there."""

from functools import partial

import pytest
import trio

from swimring import StorageError
from swimring.ownership.durable.storage_client import RESULT_WITHIN, StorageClient
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.storage.postgres.storage import PostgresStorage

pytestmark = pytest.mark.quick


class OwnStorage:
    """A storage of an application has none of the attributes of the built-in ones."""

    name = "own"


def client_of(storage):
    return StorageClient(None, storage, on_result=lambda _row: None)


@pytest.fixture
def pipelining():
    return client_of(PostgresStorage("dbname=unused", cluster="c"))


@pytest.mark.parametrize(("kind", "at_once"), [("records", 64), ("find", 64), ("pass", 2), ("transfer", 2)])
async def test_only_a_storage_that_pipelines_gets_many_reads_of_calls(autojump_clock, pipelining, kind, at_once):
    for client, bound in [(pipelining, at_once), (client_of(OwnStorage()), 2)]:
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(128):
                nursery.start_soon(client.read, kind, partial(trio.sleep, 1))
        assert trio.current_time() - began == 128 / bound


async def test_a_long_line_of_reads_that_moves_is_no_silence(autojump_clock, pipelining):
    async def read():
        async with connection:
            await trio.sleep(0.5)
            assert pipelining.trouble(("s", b"k"), silent_after=1) is None

    connection = trio.StrictFIFOLock()
    async with trio.open_nursery() as nursery:
        for _ in range(64):
            nursery.start_soon(pipelining.read, "records", read)
    assert pipelining.statements["records"].batches == 64


async def test_later_reads_do_not_keep_one_alive_that_hangs(autojump_clock, pipelining):
    async def keep_reading():
        for _ in range(20):
            await pipelining.read("records", partial(trio.sleep, 1))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_reading)
        await trio.sleep(0.5)
        with pytest.raises(StorageError, match="no answer"):
            await pipelining.read("find", trio.sleep_forever)
        assert trio.current_time() == 1 + RESULT_WITHIN


async def test_a_read_that_later_ones_overtake_is_no_silence(autojump_clock, pipelining):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipelining.read, "find", partial(trio.sleep, 3))
        for _ in range(5):
            await pipelining.read("find", partial(trio.sleep, 0.5))
            assert pipelining.trouble(("s", b"k"), silent_after=1) is None


async def test_a_scan_gets_more_time_while_reads_are_answered_but_not_for_ever(autojump_clock, pipelining):
    async def keep_reading():
        for _ in range(30):
            await pipelining.read("records", partial(trio.sleep, 1))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_reading)
        await pipelining.run("scan", 0, partial(trio.sleep, 7.5))
        with pytest.raises(StorageError, match="no answer"):
            await pipelining.run("scan", 0, trio.sleep_forever)
        assert trio.current_time() == 17 + RESULT_WITHIN


async def test_a_flood_of_searches_does_not_starve_records(autojump_clock):
    client = client_of(OwnStorage())
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(client.read, "find", partial(trio.sleep, 1))
        await trio.sleep(0.5)
        await client.read("records", partial(trio.sleep, 1))
        assert trio.current_time() == 2


async def produce(_step: Step, size: int) -> bytes:
    return bytes(size)


@pytest.mark.slow
@pytest.mark.parametrize(("entries", "size", "reads"), [(55, 1, 1), (9, 100_000, 3)])
async def test_a_replay_reads_as_much_of_its_journal_as_a_statement_returns(cluster, entries, size, reads):
    flows = Workflows("flows")

    @flows.workflow("collect")
    async def collect(run: WorkflowRun) -> int:
        total = sum([len(await run.step(produce, size)) for _ in range(entries)])
        await run.sleep(60)
        return total

    [one] = await cluster.start(1, flows)
    await collect.start(one.node, "r")
    await trio.sleep(30)
    await cluster.power_cut()
    assert await collect.result(one.node.within(100), "r") == entries * size
    assert one.node.ownership_statistics().storage.statements["records"].batches == reads
