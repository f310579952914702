"""``swimring state copy`` moves work in progress exactly; an export warns of it, and carries the notes of reminders."""

import contextlib
import json
import sqlite3

import psycopg
import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.recipes import RunCancelled, WorkflowRun, Workflows
from swimring.storage import database_copy, open_storage
from swimring.storage.builtin import NO_SERVICE
from tests.support.databases.fail_over import open_nodes
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run

__all__ = ["run"]

pytestmark = pytest.mark.slow

RUNS = [f"run {number}" for number in range(3)]


class Bank:
    """Runs that move one cent after the other, and a reminder that takes a fee and then fails."""

    def __init__(self):
        wallets, self.transfers = Service("wallets"), Workflows("transfers")
        balances = wallets.own_keys(int, durable=True)
        self.services = wallets, self.transfers
        self.is_down, self.has_failed, self.has_ended = True, trio.Event(), trio.Event()

        @wallets.on("add", once=True)
        async def add(request: Request, cents: int) -> int:
            balances.of(request).state += cents
            return balances.of(request).state

        @wallets.on("statement", once=True)
        async def statement(request: Request) -> str:
            return "x" * 40_000

        @wallets.on("close")
        async def close(request: Request) -> None:
            await balances.of(request).delete()

        @wallets.on("charge", once=True)
        async def charge(request: Request) -> None:
            await balances.of(request).remind("fee", after=0)

        @balances.on_reminder("fee", once=False)
        async def take_fee(request: Request, reminder: Reminder) -> None:
            await request.node.call(add, "fees", 100)
            if self.is_down:
                if reminder.attempt > 1:  # the notes of the first attempt are stored
                    self.has_failed.set()
                raise ConnectionError
            self.has_ended.set()

        @self.transfers.workflow("instalments")
        async def instalments(run: WorkflowRun) -> int:
            paid = 0
            with contextlib.suppress(RunCancelled):
                while True:
                    await run.call(add, f"payer of {run.id}", -1)
                    await run.call(add, f"payee of {run.id}", 1)
                    paid += 1
                    await run.sleep(0.02)
            return paid

        self.add, self.statement, self.close, self.charge = add, statement, close, charge
        self.instalments = instalments

    async def close_with_a_receipt(self, node):
        await node.repeated_as("deposit", age=0).call(self.add, "closed", 5)
        for number in range(2):  # their answers push that of the deposit out of the row
            await node.repeated_as(f"statement {number}").call(self.statement, "closed")
        await node.call(self.close, "closed")

    async def repeat_the_deposit(self, node):
        """Return the balance of the closed wallet after a repetition of its deposit."""
        await node.repeated_as("deposit", age=3_600).call(self.add, "closed", 5)
        return await node.call(self.add, "closed", 0)


@pytest.fixture
def state(run, monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)

    async def command(*arguments):
        return await trio.to_thread.run_sync(run, "state", *map(str, arguments))

    return command


def rows_of(path):
    with contextlib.closing(sqlite3.connect(path)) as connection:
        tables = [connection.execute(f"SELECT * FROM swimring_{name}").fetchall() for name in ("states", "records")]
    return [sorted(rows, key=lambda row: row[:4]) for rows in tables]


async def test_runs_in_progress_go_on_exactly_in_postgresql_and_back_in_sqlite(state, postgres, tmp_path, monkeypatch):
    bank, old, back = Bank(), tmp_path / "old.sqlite", tmp_path / "back.sqlite"
    new = postgres.url(postgres.new_database())
    async with open_nodes(1, *bank.services, storage=old) as (node,):
        await bank.close_with_a_receipt(node)
        for run_id in RUNS:
            await bank.instalments.start(node, run_id)
        status, _, err = await state("export", "wallets", "transfers", "--join", node.me.address)
        assert (status, "3 keys had runs or reminders in progress" in err) == (0, True)
        with monkeypatch.context() as patched:
            patched.setattr(database_copy, "QUIET_FOR", 1.0)
            status, _, err = await state("copy", old, new)
        assert (status, "it is being written, so nothing was copied" in err) == (2, True)

    states, records = rows_of(old)
    keys = [row for row in states if row[1] != NO_SERVICE]  # swimring's own rows are copied, but not counted
    assert await state("copy", old, new) == (0, f"{len(keys)} states, {len(records)} records copied\n", "")
    assert json.loads((await state("copy", new, back, "--json"))[1]) == {"states": len(keys), "records": len(records)}
    assert rows_of(back) == [[pytest.approx(row, abs=1e-5) for row in rows] for rows in (states, records)]
    for target in (new, back):
        status, _, err = await state("copy", old, target)
        assert (status, "it has keys" in err) == (2, True)

    async with open_nodes(1, *bank.services, storage=new) as (node,):
        assert await bank.repeat_the_deposit(node) == 0
        assert sorted([run_id async for run_id, _ in bank.transfers.runs(node, "running")]) == RUNS
        for run_id in RUNS:
            await bank.transfers.cancel(node, run_id)
            paid = await bank.instalments.result(node, run_id)
            balances = [await node.call(bank.add, f"{who} of {run_id}", 0) for who in ("payer", "payee")]
            assert balances == [-paid, paid] != [0, 0]


async def test_a_copy_ignores_the_time_limits_and_the_date_style_of_a_database(state, postgres):
    bank, old, new = Bank(), postgres.new_database(), postgres.new_database()
    async with open_nodes(1, *bank.services, storage=postgres.url(old)) as (node,):
        await bank.close_with_a_receipt(node)
    async with open_storage(postgres.url(new), cluster="wallets"):
        pass
    limits = "statement_timeout", "idle_in_transaction_session_timeout"
    for database in (old, new):
        for setting in ("DateStyle = German", *(f"{limit} = '1h'" for limit in limits)):
            postgres.execute(f"ALTER DATABASE {database} SET {setting}")
    # Instead of an hour of work: the source shows its rows, and the target takes them, only without the limits.
    is_lifted = " AND ".join(f"current_setting('{limit}') = '0'" for limit in limits)
    postgres.execute("ALTER TABLE swimring_states RENAME TO hidden", database=old)
    postgres.execute(f"CREATE VIEW swimring_states AS SELECT * FROM hidden WHERE {is_lifted}", database=old)
    postgres.execute(f"ALTER TABLE swimring_states ADD CHECK ({is_lifted})", database=new)
    status, out, err = await state("copy", postgres.url(old), postgres.url(new))
    assert (status, out.startswith("1 state,"), err) == (0, True, "")


@pytest.mark.parametrize("begin", ["begin_reading", "begin_writing"])
async def test_a_copy_outlasts_the_limit_for_idle_transactions_if_it_stalls_after_each_statement(
    postgres, monkeypatch, begin
):
    def ask_and_stall(self, *statement):
        rows = ask(self, *statement)
        postgres.execute("SELECT pg_sleep(0.05)")
        return rows

    ask, name = database_copy._Database.ask, postgres.new_database()
    monkeypatch.setattr(database_copy._Database, "ask", ask_and_stall)
    async with open_storage(postgres.url(name), cluster="wallets"):
        pass
    postgres.execute(f"ALTER DATABASE {name} SET idle_in_transaction_session_timeout = '1 ms'")
    with contextlib.closing(database_copy._connect(postgres.url(name))) as database:
        getattr(database, begin)()
        assert database.ask("SELECT count(*) FROM swimring_states") == [(0,)]


async def test_planted_bug_a_copy_without_records_lets_a_repeated_call_count_again(state, tmp_path, monkeypatch):
    monkeypatch.delitem(database_copy._COLUMNS, "records")
    bank = Bank()
    async with open_nodes(1, *bank.services, storage=tmp_path / "old.sqlite") as (node,):
        await bank.close_with_a_receipt(node)
    assert (await state("copy", tmp_path / "old.sqlite", tmp_path / "new.sqlite"))[0] == 0
    async with open_nodes(1, *bank.services, storage=tmp_path / "new.sqlite") as (node,):
        assert await bank.repeat_the_deposit(node) == 5


async def test_a_source_without_durable_keys_is_refused_and_nothing_is_created(state, postgres, tmp_path):
    for source in (tmp_path / "typo.sqlite", postgres.url(postgres.new_database())):
        status, _, err = await state("copy", source, tmp_path / "new.sqlite")
        assert (status, err.startswith("swimring: source: ")) == (2, True)
    assert not list(tmp_path.iterdir())


async def test_a_database_that_fails_ends_with_status_1(state, postgres, tmp_path):
    bank, new = Bank(), postgres.url(postgres.new_database())
    async with open_nodes(1, *bank.services, storage=tmp_path / "old.sqlite") as (node,):
        await bank.close_with_a_receipt(node)
    async with open_storage(new, cluster="wallets") as storage:
        await storage.prepare_records()
    with psycopg.connect(new, autocommit=True) as target:
        target.execute("ALTER TABLE swimring_records ADD CHECK (false)")
        status, _, err = await state("copy", tmp_path / "old.sqlite", new)
        assert (status, "violates check constraint" in err) == (1, True)
        assert target.execute("SELECT count(*) FROM swimring_states").fetchall() == [(0,)]
    status, _, err = await state("copy", "postgresql://ada:s3cr3t@127.0.0.1:1/shop", tmp_path / "new.sqlite")
    assert (status, "s3cr3t" in err) == (1, False)


async def test_an_imported_reminder_does_not_pay_again(state, tmp_path):
    bank = Bank()
    with trio.fail_after(HANGS):
        async with open_nodes(1, *bank.services, storage=tmp_path / "old.sqlite") as (node,):
            await bank.close_with_a_receipt(node)
            await node.call(bank.add, "closed", 1)
            await node.call(bank.charge, "ada")
            await bank.has_failed.wait()
            _, whole, _ = await state("export", "wallets", "--join", node.me.address)
        assert ("receipts" in whole, "notes" in whole) == (True, True)

        bank.is_down = False
        (tmp_path / "all.jsonl").write_text(whole)
        async with open_nodes(1, *bank.services, storage=tmp_path / "new.sqlite") as (node,):
            assert (await state("import", tmp_path / "all.jsonl", "--join", node.me.address))[0] == 0
            await bank.has_ended.wait()
            assert await node.call(bank.add, "fees", 0) == 100
