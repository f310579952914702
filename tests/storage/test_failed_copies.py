"""A copy that fails leaves nothing that passes for a backup."""

import errno
import os
import sqlite3
import stat
from contextlib import ExitStack, closing
from functools import partial

import psycopg
import pytest

from swimring import ConfigError, Fence, Service, StorageError, open_node
from swimring.node import check_settings, check_storage
from swimring.storage import Save, database_copy, open_storage
from swimring.storage.database_copy import copy_database

pytestmark = pytest.mark.slow

ONE_KEY = {"states": 1, "records": 0}


async def save_a_key(where):
    async with open_storage(where, cluster="shop") as storage:
        await storage.save([Save(key=("carts", b"a"), fence=Fence(5, "n1"), sequence=1, content=b"x", may_insert=True)])


async def fail_to_copy(source, target):
    def fail(_table, _count):
        raise StorageError(source, "interrupted")

    with pytest.raises(StorageError, match="interrupted"):
        await copy_database(source, target, on_progress=fail)


def logged(caplog, event):
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == event]


@pytest.fixture
async def source(tmp_path, monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)
    await save_a_key(tmp_path / "source.sqlite")
    return str(tmp_path / "source.sqlite")


@pytest.fixture(params=["an empty file", "postgres"])
def existing(request, tmp_path):
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        return postgres.url(postgres.new_database())
    (file := tmp_path / "target.sqlite").touch()
    return str(file)


async def test_a_new_file_gets_its_name_at_the_end(source, tmp_path):
    file = tmp_path / "backups" / "daily" / "monday.sqlite"
    await fail_to_copy(source, str(file))
    assert list(file.parent.iterdir()) == []
    existed = []
    await copy_database(source, str(file), on_progress=lambda *_: existed.append(file.exists()))
    assert (existed, list(file.parent.iterdir())) == ([False], [file])
    assert await copy_database(str(file), str(tmp_path / "restored.sqlite")) == ONE_KEY


@pytest.mark.parametrize("filled_by", ["another copy", "a node"])
async def test_the_target_of_a_failed_copy_is_no_source_until_it_is_filled(source, existing, tmp_path, filled_by):
    restored = str(tmp_path / "restored.sqlite")
    await fail_to_copy(source, existing)
    with pytest.raises(ConfigError, match="it is no backup"):
        await copy_database(existing, restored)
    await (save_a_key(existing) if filled_by == "a node" else copy_database(source, existing))
    assert await copy_database(existing, restored) == ONE_KEY


@pytest.mark.parametrize("remedy", ["copy", "drop"])
async def test_a_node_refuses_a_failed_copy_until_it_is_repeated_or_given_up(source, existing, remedy):
    app = Service("shop")
    app.own_keys(int, durable=True)
    await fail_to_copy(source, existing)
    with pytest.raises(ConfigError, match="a copy into this database has not ended"):
        await check_storage(check_settings((app,), storage=existing))
    with pytest.raises(ConfigError, match="a copy into this database has not ended") as refusal:
        async with open_node(app, listen="127.0.0.1:0", join=[], storage=existing):
            pass
    if remedy == "copy":
        assert await copy_database(source, existing) == ONE_KEY
    else:
        with closing(psycopg.connect(existing) if "://" in existing else sqlite3.connect(existing)) as database:
            database.execute(refusal.value.allowed.rpartition(": ")[2])
            database.commit()
    async with open_node(app, listen="127.0.0.1:0", join=[], storage=existing):
        pass


async def test_the_log_names_a_new_file_as_the_user_has(source, tmp_path, caplog):
    await copy_database(source, file := str(tmp_path / "backup.sqlite"))
    assert logged(caplog, "storage.created")[-1] == f"created the database {file} for durable keys"


async def test_a_draft_is_not_parted_from_rows_that_a_reader_keeps_in_its_log(source, tmp_path, monkeypatch):
    def read_draft(_table, _count):
        [draft] = tmp_path.glob(".swimring-copy-*/backup.sqlite")
        reader = readers.enter_context(closing(sqlite3.connect(draft)))
        reader.executescript("BEGIN; SELECT count(*) FROM swimring_states")

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, timeout=0))
    with ExitStack() as readers, pytest.raises(StorageError, match="another process"):
        await copy_database(source, str(tmp_path / "backup.sqlite"), on_progress=read_draft)
    assert not (tmp_path / "backup.sqlite").exists()


async def test_a_complete_copy_of_no_keys_is_a_backup(source, existing, tmp_path):
    async with open_storage(empty := str(tmp_path / "empty.sqlite"), cluster="shop"):
        pass
    await copy_database(empty, existing)
    assert await copy_database(existing, str(tmp_path / "restored.sqlite")) == {"states": 0, "records": 0}


async def test_a_file_that_appears_during_the_copy_is_not_replaced(source, tmp_path):
    file = tmp_path / "target.sqlite"
    with pytest.raises(StorageError, match="meanwhile"):
        await copy_database(source, str(file), on_progress=lambda *_: file.write_text("of another process"))
    assert file.read_text() == "of another process"


async def test_the_log_of_a_deleted_database_does_not_damage_the_copy_in_its_place(source, tmp_path):
    file = tmp_path / "target.sqlite"
    log = tmp_path / "target.sqlite-wal"
    with closing(sqlite3.connect(file)) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE other (number)")
        after_a_crash = log.read_bytes()
    file.unlink()
    log.write_bytes(after_a_crash)
    await copy_database(source, str(file))
    assert await copy_database(str(file), str(tmp_path / "restored.sqlite")) == ONE_KEY


async def test_a_backup_may_go_to_a_disk_that_syncs_no_folder(source, tmp_path, monkeypatch):
    def sync_only_files(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fsync", sync_only_files)
    assert await copy_database(source, str(tmp_path / "backup.sqlite")) == ONE_KEY


async def test_a_target_whose_folder_cannot_be_made_is_refused(source):
    with pytest.raises(ConfigError, match="cannot be used"):
        await copy_database(source, f"{source}/backup.sqlite")


async def test_in_postgresql_a_target_needs_no_right_to_create_and_a_source_none_to_write(source, postgres, tmp_path):
    name = postgres.new_database()
    async with open_storage(postgres.url(name), cluster="shop") as storage:
        await storage.prepare_records()
    postgres.execute(f"CREATE USER copier_{name} PASSWORD 'sesame'")
    postgres.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC", database=name)
    tables = "ALL TABLES IN SCHEMA public"
    postgres.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO copier_{name}", database=name)
    url = postgres.url(name, user=f"copier_{name}:sesame")
    assert await copy_database(source, url) == ONE_KEY
    postgres.execute(f"REVOKE INSERT, UPDATE, DELETE ON {tables} FROM copier_{name}", database=name)
    assert await copy_database(url, str(tmp_path / "backup.sqlite")) == ONE_KEY
