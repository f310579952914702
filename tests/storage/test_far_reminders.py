"""A reminder that stands for "never" delays no other, although PostgreSQL cannot store every time."""

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.identity import Fence
from swimring.ownership.reminders import due_scan
from swimring.storage import Due, Save, database_copy, open_storage
from swimring.storage.sql import DUE_INDEX, SqlStorage
from tests.support.databases.fail_over import open_nodes

pytestmark = pytest.mark.slow

YEAR = 365 * 86_400.0
CUT = 1e11
"""The seconds at which releases up to 0.7 cut a time."""


class Alarms:
    def __init__(self):
        self.service = Service("alarms")
        self.rung = trio.Event()
        keys = self.service.own_keys(int, durable=True)

        @self.service.on("set")
        async def set_alarm(request: Request, after: float) -> None:
            await request.own.remind("ring", id=str(after), after=after)

        @keys.on_reminder("ring", once=False)
        async def ring(request: Request, _reminder: Reminder) -> None:
            self.rung.set()

        self.set = set_alarm


@pytest.mark.parametrize("never", [7_900 * YEAR, 1e300])
async def test_a_key_that_opens_with_a_far_reminder_runs_a_near_one(postgres, never):
    alarms, url = Alarms(), postgres.url(postgres.new_database())
    async with open_nodes(1, alarms.service, storage=url, name="first") as (node,):
        await node.call(alarms.set, "k", never)
    async with open_nodes(1, alarms.service, storage=url, name="second") as (node,):
        await node.call(alarms.set, "k", 0)
        await alarms.rung.wait()


async def test_a_reminder_behind_a_cut_time_runs_without_a_call(postgres, monkeypatch):
    monkeypatch.setattr(due_scan, "SCAN_INTERVAL", 0.1)
    alarms, database = Alarms(), postgres.new_database()
    async with open_nodes(1, alarms.service, storage=postgres.url(database)) as (node,):
        await node.call(alarms.set, "k", 3_600)
    stuck = f"UPDATE swimring_states SET used = used - interval '1 day', due = used + {CUT - YEAR} * interval '1 s'"
    postgres.execute(stuck, database=database)
    async with open_nodes(1, alarms.service, storage=postgres.url(database)):
        await alarms.rung.wait()


async def test_a_correction_reads_each_cut_row_once_and_spares_those_that_are_saved_meanwhile(postgres):
    def due_of(content):
        seen.append(int(content))
        if content == b"0":
            postgres.execute("UPDATE swimring_states SET used = now() WHERE key = '0'", database=database)
        return None if int(content) % 2 else 60.0

    def row(number, due_in):
        name = b"%d" % number
        return Save(key=("s", name), fence=Fence(1, "a"), sequence=1, content=name, due_in=due_in, may_insert=True)

    seen, after, database = [], None, postgres.new_database()
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.save([*(row(number, CUT) for number in range(40)), row(40, YEAR), row(42, 1e300)])
        while after := await storage.correct_cut_times("s", after, due_of):
            pass
        corrected = await storage.scan("s", Due(within=61))
    assert sorted(seen) == list(range(40))
    assert {int(one.key[1]) for one in corrected.rows} == set(range(2, 40, 2))


async def test_a_correction_waits_for_the_index_without_which_it_would_read_all_reminders(postgres, monkeypatch):
    monkeypatch.setattr(SqlStorage, "_is_build_due", lambda _self, _index: False)
    seen, database = [], postgres.new_database()
    row = Save(key=("s", b"k"), fence=Fence(1, "a"), sequence=1, content=b"x", due_in=CUT, may_insert=True)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.save([row])
        postgres.execute(f"DROP INDEX {DUE_INDEX.name}", database=database)
        assert await storage.correct_cut_times("s", None, seen.append) is None
        assert seen == []
        postgres.execute(f"CREATE INDEX {DUE_INDEX}", database=database)
        await storage.correct_cut_times("s", None, seen.append)
        assert seen == [b"x"]


async def test_a_far_reminder_can_be_copied_into_postgres(postgres, tmp_path, monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)
    source, target = str(tmp_path / "alarms.sqlite"), postgres.url(postgres.new_database())
    row = {"fence": Fence(1, "a"), "sequence": 1, "content": b"x", "may_insert": True}
    async with open_storage(source, cluster="c") as storage:
        await storage.save([Save(key=("s", b"far"), due_in=1e300, **row), Save(key=("s", b"none"), **row)])
    await database_copy.copy_database(source, target)
    async with open_storage(target, cluster="c") as storage:
        (copied,) = (await storage.scan("s", Due(within=1e300))).rows
    assert copied.due_in > 10_000 * YEAR
