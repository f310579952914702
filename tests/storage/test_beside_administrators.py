"""What a storage does beside a dump, a rewrite of a table, a copy into its database, and in a container."""

import shutil
import subprocess
import sys

import psycopg
import pytest
import trio

from swimring import ConfigError, open_node
from swimring.state import Span
from swimring.storage import database_copy, open_storage
from swimring.storage.database_copy import copy_database
from tests.support.databases import tallies
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow

ROWS = 20_000
LIFE = """SELECT 'c', 's', '{life}'::bytea, int8send(n), 'k'::bytea, {ends}::timestamptz, 'x'::bytea
    FROM generate_series(1, {rows}) n"""
HEAD = "SELECT 'c', 's', '{life}'::bytea, ''::bytea, 'k'::bytea, now() - interval '{ago}', ''::bytea"
ENDED = {
    "a deleted key": [LIFE.format(life="a", ends="NULL", rows=ROWS), HEAD.format(life="a", ago="1 s")],
    "expired records": [LIFE.format(life="a", ends="(now() - n * interval '1 s')", rows=ROWS)],
    "both": [
        LIFE.format(life="a", ends="NULL", rows=ROWS // 2),
        HEAD.format(life="a", ago="1 year"),
        LIFE.format(life="b", ends="(now() - n * interval '1 s')", rows=ROWS // 2),
    ],
}
REWRITE = "ALTER TABLE swimring_records ADD COLUMN row_id bigserial"


@pytest.fixture(autouse=True)
def _no_wait_for_writers(monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)


@pytest.fixture
async def database(postgres):
    name = postgres.new_database()
    async with open_storage(postgres.url(name), cluster="c") as storage:
        await storage.prepare_records()
    return name


def insert(postgres, database, *selections):
    postgres.execute(f"INSERT INTO swimring_records {' UNION ALL '.join(selections)}", database=database)


@pytest.mark.parametrize("ended", ENDED)
async def test_a_sweep_during_a_dump_reads_each_record_only_a_few_times(postgres, database, ended):
    insert(postgres, database, *ENDED[ended])
    async with open_storage(postgres.url(database), cluster="c") as storage:
        with psycopg.connect(postgres.url(database)) as dump:
            dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            while await storage.sweep_records("s"):
                pass
    assert postgres.rows_read(database, "swimring_records") < 7 * ROWS
    assert postgres.execute("SELECT count(*) FROM swimring_records", database=database) == [(0,)]


async def test_a_sweep_finds_the_rows_before_its_cursor(postgres, database):
    insert(postgres, database, LIFE.format(life="a", ends="NULL", rows=1500), HEAD.format(life="a", ago="1 s"))
    async with open_storage(postgres.url(database), cluster="c") as storage:
        assert await storage.sweep_records("s") == 1000
        # A fail-over takes a deletion back, and a record has an earlier end.
        insert(postgres, database, LIFE.format(life="a", ends="NULL", rows=1), HEAD.format(life="b", ago="1 day"))
        while await storage.sweep_records("s"):
            pass
    assert postgres.execute("SELECT count(*) FROM swimring_records", database=database) == [(0,)]


async def test_a_read_behind_a_rewrite_finds_its_rows_whatever_the_default_isolation(postgres, database):
    def commit_when_awaited():
        postgres.wait_until("SELECT count(*) > 0 FROM pg_locks WHERE NOT granted")
        administrator.commit()

    insert(postgres, database, LIFE.format(life="a", ends="NULL", rows=3))
    postgres.execute(f"ALTER DATABASE {database} SET default_transaction_isolation = 'repeatable read'")
    async with open_storage(postgres.url(database), cluster="c") as storage:
        with psycopg.connect(postgres.url(database)) as administrator, trio.fail_after(HANGS):
            administrator.execute(REWRITE)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.to_thread.run_sync, commit_when_awaited)
                found = await storage.read_records("s", b"a", Span(first=b"", end=b"\xff", limit=10))
    assert len(found.items) == 3


async def test_a_copy_is_refused_if_a_rewrite_has_hidden_the_records(postgres, database, tmp_path):
    def rewrite(table, _count):
        if table == "states":
            postgres.execute(REWRITE, database=database)

    insert(postgres, database, LIFE.format(life="a", ends="NULL", rows=3))
    row = "INSERT INTO swimring_states VALUES ('c', 's', 'k', 1, 'n1', 1, true, now(), NULL, '')"
    postgres.execute(row, database=database)
    with pytest.raises(ConfigError, match="being written"):
        await copy_database(postgres.url(database), str(tmp_path / "copy.sqlite"), on_progress=rewrite)


async def test_nodes_that_were_idle_during_a_copy_find_its_keys(postgres, database, tmp_path):
    source, target, alone = str(tmp_path / "old.sqlite"), postgres.url(database), {"listen": "127.0.0.1:0", "join": []}
    async with open_node(tallies.app, storage=source, **alone) as node:
        await node.call(tallies.add, "a")
        node.hurry()
    warnings = []
    async with open_node(tallies.app, storage=target, **alone) as node:
        assert await node.count(tallies.tallies, {"count": 1}) == 0
        await copy_database(source, target, warn=warnings.append)
        assert (await node.count(tallies.tallies, {"count": 1}), warnings) == (1, [])
        node.hurry()


OPEN = """
import sys, trio
from swimring.storage import open_storage

async def main():
    async with open_storage(sys.argv[1], cluster="c"):
        pass

trio.run(main)
"""


@pytest.mark.skipif(not shutil.which("unshare"), reason="it needs the mounts of Linux")
@pytest.mark.parametrize(("mounted", "is_refused"), [("my data/shop.sqlite", True), ("my data", False)])
def test_an_sqlite_file_that_is_mounted_alone_is_refused(tmp_path, mounted, is_refused):
    (file := tmp_path / "my data/shop.sqlite").parent.mkdir()
    file.touch()
    script = 'mount --bind "$0" "$0" || exit 77; exec "$@"'
    command = ["unshare", "-rm", "sh", "-c", script, tmp_path / mounted, sys.executable, "-c", OPEN, file]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == 77 or done.stderr.startswith("unshare:"):
        pytest.skip("this user may not mount")
    assert (done.returncode, "mount its folder" in done.stderr) == (is_refused, is_refused), done.stderr
