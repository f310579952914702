"""Durable keys as users meet them: the commands, their default file, their errors, and a backup."""

import functools
import json
import shutil
import signal
import sqlite3
from contextlib import closing

import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.processes import EXAMPLES, environment, running, started, swimring, swimring_json

COUNTER = f"{EXAMPLES / 'counter.py'}:app"
ALONE = ("--admin", "off", "--join", "127.0.0.1:1")


def bounded(test):
    @functools.wraps(test)
    async def run(**fixtures):
        with trio.fail_after(HANGS):
            await test(**fixtures)

    return run


async def add(*where):
    return await swimring_json("call", "counter", "add", "--key", "k1", *where)


@bounded
async def test_dev_and_workers_share_one_file_in_the_working_folder(cluster, tmp_path):
    commands = (("dev", COUNTER, "-n", "2"), ("run", COUNTER, "--workers", "2", "--admin", "off"))
    for count, command in enumerate(commands, 1):
        async with started(*command, "--cluster", cluster, cwd=tmp_path) as nodes:
            while nodes.said.count("serves at") < 2:
                await nodes.wait_more()
            assert await add("--cluster", cluster) == count
            nodes.signal(signal.SIGINT)
            assert await nodes.wait_ended() == 0
        assert nodes.said.count("created the database") == (count == 1)
    assert (tmp_path / ".swimring" / f"{cluster}.sqlite").exists()


@bounded
async def test_a_node_that_other_machines_reach_has_no_default(tmp_path):
    options = ("--listen", "0.0.0.0:0", "--advertise", "127.0.0.1", "--insecure", *ALONE)
    async with started("run", COUNTER, *options, cwd=tmp_path) as node:
        assert await node.wait_ended() == 2
    assert "--storage counter.sqlite" in node.said
    assert not list(tmp_path.iterdir())


@bounded
async def test_a_second_node_with_a_file_of_its_own_does_not_start(cluster, tmp_path):
    async with running(COUNTER, "--cluster", cluster, "--storage", "one.sqlite", *ALONE, cwd=tmp_path) as one:
        options = ("--cluster", cluster, "--storage", "two.sqlite", "--join", await one.wait_address())
        async with running(COUNTER, *options, "--admin", "off", cwd=tmp_path) as two:
            assert await two.wait_ended() == 2
        assert "same storage" in " ".join(two.said.split())
        assert await add("--join", await one.wait_address()) == 1


@bounded
async def test_a_backup_of_a_running_node_can_be_restored(cluster, tmp_path):
    options = ("--cluster", cluster, "--storage", "links.sqlite", *ALONE)
    async with running(COUNTER, *options, cwd=tmp_path) as node:
        where = ("--join", await node.wait_address())
        await add(*where)
        with (
            closing(sqlite3.connect(tmp_path / "links.sqlite")) as live,
            closing(sqlite3.connect(tmp_path / "b")) as backup,
        ):
            live.backup(backup)  # what `.backup` of the program sqlite3 calls
        assert await add(*where) == 2
    for ending in ("-wal", "-shm"):
        (tmp_path / f"links.sqlite{ending}").unlink()
    shutil.copy(tmp_path / "b", tmp_path / "links.sqlite")
    async with running(COUNTER, *options, cwd=tmp_path) as node:
        assert await add("--join", await node.wait_address()) == 2


@bounded
async def test_states_move_from_sqlite_to_postgresql_whose_failure_is_shown(cluster, tmp_path, postgres):
    async with running(COUNTER, "--cluster", cluster, *ALONE, cwd=tmp_path) as node:
        where = ("--join", await node.wait_address())
        await add(*where)
        (tmp_path / "states").write_text((await swimring("state", "export", "counter", *where))[1])
    database = postgres.new_database()
    variables = {**environment(), "SWIMRING_STORAGE": postgres.url(database, "postgres:s3cr3t")}
    async with started(
        "run", COUNTER, "--cluster", cluster, "--listen", "127.0.0.1:0", *ALONE, environ=variables
    ) as node:
        where = ("--join", await node.wait_address())
        assert (await swimring_json("state", "import", str(tmp_path / "states"), *where))["imported"] == 1
        assert await add(*where) == 2
        status, healthy, _ = await swimring("doctor", *where)
        assert (status, "good storage" in healthy) == (0, True)
        postgres.execute(f"DROP DATABASE {database} WITH (FORCE)")
        await swimring("call", "counter", "add", "--key", "k2", "--within", "0.5", *where)
        await node.wait_said("storage.failed")
        status, failing, _ = await swimring("doctor", *where)
        assert (status, f'database "{database}" does not exist' in failing) == (1, True)
        top = await swimring_json("top", "--once", *where)
        assert [state["storage"]["kind"] for state in top["state"].values()] == ["postgresql"]
    assert "s3cr3t" not in node.said + healthy + failing + json.dumps(top)


@bounded
async def test_the_settings_hide_the_password_and_a_stronger_source_decides_for_the_file_too(tmp_path):
    (tmp_path / "swimring.toml").write_text('storage-file = "missing"')
    variables = {**environment(), "SWIMRING_STORAGE": "postgresql://ada:s3cr3t@db/links"}
    async with started("config", "show", "--json", cwd=tmp_path, environ=variables) as command:
        assert await command.wait_ended() == 0
    shown = json.loads(command.said)
    assert (shown["storage"], shown["storage-file"]) == ("postgresql://ada:***@db/links", None)
