"""SQLite beside other connections, also after the program has read its files, which drops the locks of SQLite."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trio

from swimring import StorageError
from swimring._internal import platforms
from swimring.identity import Fence
from swimring.storage import Existing, Save, open_storage
from swimring.storage.sqlite import locks

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these locks")]

COUNT = "SELECT count(*) FROM swimring_states"
OPERATOR = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
print(*connection.execute(sys.argv[2]).fetchone() or ())
connection.close()
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "data").mkdir()
    return tmp_path / "data" / "links.sqlite"


def in_another_process(path, statement):
    return subprocess.check_output([sys.executable, "-Sc", OPERATOR, path, statement], text=True).strip()


def archive(path):
    shutil.make_archive(path.parents[1] / "archive", "tar", path.parent)


def descriptors_of(path):
    return sum(str(path) in os.path.realpath(link) for link in Path("/proc/self/fd").iterdir())


def files_beside(path):
    return sorted(file.name for file in path.parent.iterdir())


def new(key):
    return Save(key=("links", key.encode()), fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True)


@pytest.mark.parametrize("statement", [COUNT, "PRAGMA wal_checkpoint(TRUNCATE)", "VACUUM"])
async def test_writes_reach_the_file_after_an_archive_and_the_visit_of_an_operator(path, statement):
    async with open_storage(path, cluster="c") as storage:
        async with open_storage(path, cluster="other") as other:  # its end must not release the locks of the first
            await other.save([new("before")])
        archive(path)
        in_another_process(path, statement)
        await storage.save([new("after")])
        assert in_another_process(path, COUNT) == "2"


async def test_no_operator_empties_the_shared_memory_of_a_node_after_an_archive(path):
    shared = trio.Path(f"{path}-shm")
    async with open_storage(path, cluster="c"):
        os.truncate(shared, 1 << 20)  # SQLite shortens this file only if it finds no other connection
        archive(path)
        in_another_process(path, COUNT)
        assert (await shared.stat()).st_size == 1 << 20


@pytest.mark.parametrize("system", ["not Linux", "sandbox"])
async def test_without_these_locks_a_write_is_refused_once_the_wal_file_is_lost(path, monkeypatch, system):
    if system == "sandbox":  # the kernel refuses a command that it lacks
        monkeypatch.setattr(platforms, "_F_OFD_SETLK", 999)
        monkeypatch.setattr(platforms, "_F_OFD_GETLK", 999)
    else:
        monkeypatch.setattr(locks, "has", lambda feature: False)
    async with open_storage(path, cluster="c") as storage:
        archive(path)
        await storage.save([new("before")])
        in_another_process(path, COUNT)
        with pytest.raises(StorageError, match="-wal file was deleted") as refusal:
            await storage.save([new("after")])
    assert not refusal.value.maybe_executed
    assert in_another_process(path, COUNT) == "1"


async def test_a_write_during_which_the_wal_file_is_lost_is_not_acknowledged(path):
    async with open_storage(path, cluster="c") as storage:
        with pytest.raises(StorageError, match="-wal file was deleted") as failure:
            await storage._commit(Path(f"{path}-wal").unlink)
    assert failure.value.maybe_executed


async def test_the_last_storage_leaves_one_whole_file_and_no_descriptor(path):
    async with open_storage(path, cluster="c") as storage, open_storage(path, cluster="other"):
        await storage.save([new("k")])
    assert files_beside(path) == ["links.sqlite", "links.sqlite-lock"]
    assert descriptors_of(path) == 0


async def test_a_connection_of_the_program_keeps_its_locks_and_descriptors_do_not_add_up(path):
    with closing(sqlite3.connect(path)) as own:
        own.executescript("PRAGMA journal_mode = WAL; CREATE TABLE notes (text)")
        counts = set()
        for _ in range(3):
            async with open_storage(path, cluster="c"):
                counts.add(descriptors_of(path))
        in_another_process(path, COUNT)
        own.executescript("INSERT INTO notes VALUES ('later')")
        assert in_another_process(path, "SELECT * FROM notes") == "later"
    assert len(counts) == 1
    async with open_storage(path, cluster="c"):
        pass
    assert descriptors_of(path) == 0


NODE = """
import os, shutil, sys, trio
from swimring import Request, Service, open_node

app = Service("links")
links = app.own_keys(int, durable=True)

@app.on("visit", once=False)
async def visit(request: Request) -> None:
    links.of(request).state += 1

async def main():
    async with open_node(app, storage="links.sqlite", cluster=sys.argv[1]) as node:
        while command := (await trio.to_thread.run_sync(sys.stdin.readline)).strip():
            if command == "archive":
                shutil.make_archive("../archive", "tar")
            elif command == "fork":
                if os.fork() == 0:
                    print(command, flush=True)
                    os.read(int(sys.argv[2]), 1)
                    os._exit(0)
                continue
            else:
                await node.call(visit, command)
            print(command, flush=True)

trio.run(main)
"""


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="the program sqlite3 is not installed")
def test_three_killed_nodes_lose_no_write_beside_an_archive_and_the_backups_of_the_manual(path):
    manual = (Path(__file__).parents[2] / "docs/reference/durable.md").read_text()
    [backup] = [line.removeprefix("$ ") for line in manual.splitlines() if line.startswith("$ sqlite3 ")]
    acknowledged = {name: set() for name in ("a", "b", "c")}
    nodes = {}

    def ask(names, command):
        for name in names:
            print(command, file=nodes[name].stdin, flush=True)
        for name in names:
            assert nodes[name].stdout.readline().strip() == command

    def write():
        key = str(len(acknowledged["a"]))
        ask(nodes, key)
        for name in nodes:
            acknowledged[name].add(key.encode())

    def write_beside_a_backup():
        before = sum(map(len, acknowledged.values()))
        with subprocess.Popen(backup, shell=True, cwd=path.parent) as running:
            for _ in range(5):
                write()
        assert running.returncode == 0
        copy = path.with_name("backup.sqlite")
        assert int(in_another_process(copy, f"{COUNT} WHERE service = 'links'")) >= before
        copy.unlink()

    async def stored(name):
        async with open_storage(path, cluster=name) as storage:
            return {row.key[1] for row in (await storage.scan("links", Existing())).rows}

    with ExitStack() as stack:
        reading, writing = os.pipe()  # a forked child lives until this pipe closes
        stack.callback(os.close, reading)
        stack.callback(os.close, writing)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [reading]}
        for name in acknowledged:
            command = [sys.executable, "-c", NODE, name, str(reading)]
            nodes[name] = stack.enter_context(subprocess.Popen(command, cwd=path.parent, text=True, **pipes))
        write()
        ask(["a"], "archive")
        ask(["a"], "fork")
        while nodes:  # the node that has archived is the last, so in the end the locks of no other node protect it
            in_another_process(path, COUNT)
            write_beside_a_backup()
            _, killed = nodes.popitem()
            killed.kill()
            killed.wait()
        assert {name: trio.run(stored, name) for name in acknowledged} == acknowledged
        assert files_beside(path) == ["links.sqlite", "links.sqlite-lock"]  # the forked child holds no lock
    assert in_another_process(path, "PRAGMA integrity_check") == "ok"
