"""Nodes and copies use the server of PostgreSQL with the latest writes, and each orderly change of servers works."""

import re
import shutil
import subprocess
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest
import trio

from swimring import ConfigError, Fence, StorageError
from swimring.storage import Save, database_copy, open_storage
from swimring.storage.database_copy import copy_database
from swimring.storage.postgres import timelines
from tests.support.databases.fail_over import replicated  # noqa: F401 - a fixture
from tests.support.databases.postgres_server import PASSWORD, find_pooler, find_programs, run_postgres
from tests.support.suite.hanging import HANGS

# ruff: noqa: F811 - the fixture
pytestmark = pytest.mark.slow

KEY = ("wallets", b"ada")
HOW_TO = (Path(__file__).parents[2] / "docs/howto/back-up-restore-and-copy.md").read_text()
ROUTES = ["direct", pytest.param("pooled", marks=pytest.mark.release)]


@pytest.fixture(autouse=True)
def _no_wait_for_writers(monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)


@pytest.fixture(params=ROUTES)
def url(request, replicated):
    """It names both servers, or a PgBouncer in front of each."""
    if request.param == "pooled" and not find_pooler():
        pytest.skip("PgBouncer is not installed")
    pooled = replicated.pooled("server_login_retry = 0.2\nquery_wait_timeout = 1")  # or it waits for a stopped server
    with pooled if request.param == "pooled" else nullcontext(replicated.url) as both:
        yield both


async def until_it_works(work):
    with trio.fail_after(HANGS):
        while True:
            try:
                return await work()
            except StorageError:  # the storage pauses between its searches for a server
                continue


async def store(storage, cents):
    save = Save(key=KEY, fence=Fence(1, "n1"), sequence=cents, content=b"%d" % cents, may_insert=True)
    assert await until_it_works(lambda: storage.save([save])) == [True]


async def store_at(where, cents):
    async with open_storage(where, cluster="shop") as storage:
        await store(storage, cents)


async def read(storage):
    (row,) = await until_it_works(lambda: storage.rows_of([KEY]))
    return int(row.content)


async def copied(source, folder, **options):
    target = folder / f"copy-{len(list(folder.iterdir()))}.sqlite"
    await copy_database(source, str(target), **options)
    async with open_storage(target, cluster="shop") as storage:
        return await read(storage)


def add_reader(server):
    server.execute(
        f"CREATE USER backup PASSWORD '{PASSWORD}'; ALTER USER backup SET default_transaction_read_only = on"
    )
    server.execute("GRANT SELECT ON ALL TABLES IN SCHEMA public TO backup")


def as_reader(url):
    return url.replace("postgres@", f"backup:{PASSWORD}@")


def replace_data(server, fill):
    shutil.rmtree(server.folder / "data")
    fill()
    server.start()


async def test_a_node_refuses_an_old_primary_that_has_started_again_and_follows_a_failback(replicated, url):
    first, second = replicated.primary, replicated.standby
    async with open_storage(url, cluster="shop") as storage:
        await store(storage, 10)
        await replicated.switch_over("crash")
        await store(storage, 100)
        first.start()
        second.crash()

        async def wait_for_refusal():
            with pytest.raises(StorageError) as caught:
                await storage.rows_of([KEY])
            if "timeline 1 lacks the writes of timeline 2" not in str(caught.value):
                raise caught.value

        await until_it_works(wait_for_refusal)
        second.start()
        assert await read(storage) == 100

        first.crash()
        replace_data(first, lambda: first.copy_as_standby(second))
        second.crash()
        first.execute("SELECT pg_promote()")
        await store(storage, 101)
    assert first.execute("SELECT content FROM swimring_states") == [(b"101",)]


async def test_a_starting_node_passes_over_an_old_primary(replicated):
    await store_at(replicated.url, 10)
    await replicated.switch_over("crash")
    await store_at(replicated.url, 100)
    replicated.primary.start()
    async with open_storage(replicated.url, cluster="shop") as storage:
        assert await read(storage) == 100


async def test_a_silent_standby_does_not_hold_a_start_up(replicated, monkeypatch):
    monkeypatch.setattr(timelines, "COMPARE_WITHIN", 0.2)
    await store_at(replicated.url, 10)
    replicated.primary.configure("synchronous_standby_names", "")
    replicated.standby.freeze()
    with trio.fail_after(HANGS):
        async with open_storage(f"{replicated.url}&connect_timeout=3600", cluster="shop") as storage:
            assert await read(storage) == 10


async def test_a_copy_and_the_manuals_dump_read_the_new_primary(replicated, url, tmp_path):
    await store_at(url, 10)
    add_reader(replicated.primary)
    assert await copied(as_reader(replicated.url), tmp_path) == 10
    await replicated.switch_over("read-only")
    await store_at(url, 100)
    assert await copied(url, tmp_path) == 100
    assert await copied(as_reader(replicated.url), tmp_path) == 100

    dump = re.search(r"(?m)^\$ (.*pg_dump .*) > backup.sql", HOW_TO)[1]
    variables = {"PATH": str(find_programs()), "SWIMRING_STORAGE": replicated.url}
    assert (
        b"100".hex().encode() in (await trio.run_process(dump, shell=True, env=variables, capture_stdout=True)).stdout
    )

    replicated.standby.configure("default_transaction_read_only", "on")  # so that no node writes during the copy
    assert await copied(url, tmp_path) == 100


async def test_a_copy_that_cannot_tell_the_latest_server_refuses_or_warns(replicated, tmp_path):
    await store_at(replicated.url, 10)
    add_reader(replicated.primary)
    replicated.primary.execute("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")
    twice = replicated.url.replace(str(replicated.standby.folder), str(replicated.primary.folder))
    assert await copied(as_reader(twice), tmp_path) == 10
    replicated.standby.execute("SELECT pg_promote()")
    for source in (replicated.url, as_reader(replicated.url)):  # both can be written; no timeline can be read
        with pytest.raises(ConfigError, match="both primaries"):
            await copied(source, tmp_path)
    replicated.standby.crash()
    warnings = []
    assert await copied(replicated.url, tmp_path, warn=warnings.append) == 10
    assert warnings == []
    assert await copied(as_reader(replicated.url), tmp_path, warn=warnings.append) == 10
    assert [str(replicated.standby.folder) in warning for warning in warnings] == [True]


@pytest.mark.parametrize("route", ROUTES)
async def test_nodes_and_a_read_only_users_copy_work_after_a_restore_to_an_earlier_time(route, tmp_path):
    if route == "pooled" and not find_pooler():
        pytest.skip("PgBouncer is not installed")
    with ExitStack() as stack:
        server = stack.enter_context(run_postgres(syncs=False))
        await store_at(server.url(), 10)
        restored = stack.enter_context(run_postgres(standby_of=server, starts=False))
        await store_at(server.url(), 20)
        server.execute("SELECT pg_create_restore_point('before the mistake')")
        await store_at(server.url(), 30)
        server.crash()
        (restored.folder / "data/standby.signal").rename(restored.folder / "data/recovery.signal")
        restored.append_settings(
            f"restore_command = 'cp {server.folder}/data/pg_wal/%f %p'\n"
            "recovery_target_name = 'before the mistake'\nrecovery_target_action = 'promote'"
        )
        restored.start()
        restored.wait_until("SELECT NOT pg_is_in_recovery()")
        url = stack.enter_context(restored.pooled("postgres")) if route == "pooled" else restored.url()
        async with open_storage(url, cluster="shop") as storage:
            assert await read(storage) == 20
            await store(storage, 21)
        restored.execute("ALTER USER postgres SET default_transaction_read_only = on")
        others = "backend_type = 'client backend' AND pid <> pg_backend_pid()"  # a pooler's sessions lack that setting
        restored.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
        restored.wait_until(f"SELECT count(*) = 0 FROM pg_stat_activity WHERE {others}")
        assert await copied(url, tmp_path) == 21


async def test_a_running_node_follows_a_move_by_dump_to_a_server_with_a_lower_timeline(replicated):
    await replicated.switch_over("crash")
    with run_postgres(syncs=False) as new:
        url = f"postgresql://postgres@/postgres?host={replicated.standby.folder},{new.folder}&port=5432"
        async with open_storage(url, cluster="shop") as storage:
            await store(storage, 10)
            dump = await trio.run_process([find_programs() / "pg_dump", replicated.standby.url()], capture_stdout=True)
            await trio.run_process(
                [find_programs() / "psql", "-Xq", new.url()], stdin=dump.stdout, stdout=subprocess.DEVNULL
            )
            replicated.standby.crash()
            assert await read(storage) == 10
