"""The manual's commands for a backup end under writes, and what they make can be restored."""

import os
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swimring.identity import Fence
from swimring.storage import Save, open_storage
from tests.support.databases.postgres_server import PASSWORD, find_programs
from tests.support.suite.hanging import HANGS

MANUAL = (Path(__file__).parents[2] / "docs/reference/durable.md").read_text()
HOW_TO = (Path(__file__).parents[2] / "docs/howto/back-up-restore-and-copy.md").read_text()
URL = '"$SWIMRING_STORAGE"'
SAVES = [
    Save(key=("links", b"%d" % number), fence=Fence(1, "n1"), sequence=1, content=bytes(20_000), may_insert=True)
    for number in range(100)
]

pytestmark = pytest.mark.slow


async def run_under_writes(storage, command, **options):
    async def write():
        while True:
            await storage.save([replace(SAVES[0], content=os.urandom(8))])

    await storage.save(SAVES)
    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.run_process(command, shell=True, **options)
            nursery.cancel_scope.cancel()


async def check_restored(where):
    async with open_storage(where, cluster="c") as storage:
        assert await storage.fences([save.key for save in SAVES]) == [Fence(1, "n1")] * len(SAVES)
        assert await storage.save(SAVES[:1]) == [True]


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="the program sqlite3 is not installed")
async def test_sqlite(tmp_path):
    (command,) = re.findall(r"^\$ (sqlite3 .*)", MANUAL, re.MULTILINE)
    async with open_storage(tmp_path / "links.sqlite", cluster="c") as storage:
        await run_under_writes(storage, command, cwd=tmp_path)
    await check_restored(tmp_path / "backup.sqlite")


@pytest.mark.parametrize("only_our_tables", [False, True])
async def test_postgresql_with_the_tables_in_the_schema_of_another_user(postgres, tmp_path, only_our_tables):
    (dump,) = re.findall(r"^\$ (.*pg_dump .* > backup.sql)", HOW_TO, re.MULTILINE)
    (option,) = re.findall(r"`(--table=.*?)`", HOW_TO)
    (restore,) = re.findall(r"^\$ (psql .*)", HOW_TO, re.MULTILINE)
    user = original = postgres.new_database()
    restored = postgres.new_database()
    postgres.execute(f"CREATE USER {user} PASSWORD '{PASSWORD}'")
    for database in (original, restored)[: 1 + only_our_tables]:
        postgres.execute(f"CREATE SCHEMA AUTHORIZATION {user}", database=database)
    path = f"{find_programs()}{os.pathsep}{os.environ['PATH']}"
    options = {"cwd": tmp_path, "env": {"PATH": path, "PGHOST": str(postgres.folder), "PGUSER": "postgres"}}
    async with open_storage(postgres.url(original, f"{user}:{PASSWORD}"), cluster="c") as storage:
        await run_under_writes(storage, dump.replace(URL, f"{option * only_our_tables} {original}"), **options)
    done = await trio.run_process(restore.replace(URL, restored), shell=True, capture_stderr=True, **options)
    assert done.stderr == b""
    await check_restored(postgres.url(restored, f"{user}:{PASSWORD}"))
