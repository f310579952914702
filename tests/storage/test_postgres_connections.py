"""The connections to PostgreSQL: silent hosts, quiet connections, rotating passwords, and callers that leave."""

import errno
import os
import selectors
import socket
import tempfile
from contextlib import ExitStack, suppress

import pytest
import trio

from swimring import ConfigError, StorageError
from swimring.identity import Fence
from swimring.recipes import KeyValue
from swimring.storage import Save, location, open_storage
from swimring.storage.postgres.options import is_refusal
from tests.support.databases.fail_over import open_nodes
from tests.support.system.processes import open_pidfd

pytestmark = pytest.mark.slow

KEY = ("links", b"k")
SAVE = Save(key=KEY, fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True)
PROCESSES = "SELECT pid FROM pg_stat_activity WHERE datname = %s AND application_name = 'swimring' ORDER BY pid"


@pytest.fixture
def database(postgres):
    return postgres.new_database()


@pytest.fixture
def silent_host():
    """A function that returns the folder of a new socket, which accepts connections and never answers."""
    with ExitStack() as stack:

        def listen():
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(f"{folder}/.s.PGSQL.5432")
            listener.listen(100)
            listener.setblocking(False)
            listen.listeners.append(listener)
            return folder

        listen.listeners = []
        yield listen


def end_connections(postgres, database, count=2):
    for (process,) in postgres.execute(PROCESSES, [database])[:count]:
        # A process leaves pg_stat_activity before it closes its socket, so only its end shows that it is closed.
        ended = open_pidfd(process)
        try:
            postgres.execute("SELECT pg_terminate_backend(%s)", [process])
            with selectors.DefaultSelector() as waiting:
                waiting.register(ended, selectors.EVENT_READ)
                waiting.select()
        finally:
            os.close(ended)


@pytest.mark.slow
async def test_connecting_outlives_its_statements_and_then_tries_silent_hosts_last(postgres, database, silent_host):
    url = f"host={postgres.folder},{silent_host()},{silent_host()} dbname={database} user=postgres connect_timeout=2"
    async with open_storage(url, cluster="c") as storage:
        for _ in range(2):
            end_connections(postgres, database)  # so the only host that answers was lost, and comes last at first
            for _ in range(200):
                with trio.move_on_after(0.5):
                    await storage.save([SAVE])
                    break
            else:
                pytest.fail("the last host was never reached")
    for listener in silent_host.listeners:
        for _ in range(2):  # the start has asked it for its timeline, too
            listener.accept()[0].close()
        with pytest.raises(BlockingIOError):
            listener.accept()


@pytest.mark.slow
@pytest.mark.parametrize(
    "error", [OSError(errno.EMFILE, "Too many open files"), RuntimeError("can't start new thread")]
)
async def test_a_process_without_descriptors_or_threads_connects_later(postgres, database, monkeypatch, error):
    def connect(**options):
        raise error

    async with open_storage(postgres.url(database), cluster="c") as storage:
        end_connections(postgres, database)
        with monkeypatch.context() as patch:
            patch.setattr("psycopg.connect", connect)
            with pytest.raises(StorageError, match=type(error).__name__):
                await storage.save([SAVE])
        assert await storage.save([SAVE]) == [True]


@pytest.mark.slow
async def test_each_host_in_a_service_file_has_its_own_time(postgres, database, silent_host, tmp_path, monkeypatch):
    (tmp_path / "services").write_text(f"[links]\nhost={silent_host()},{postgres.folder}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    async with open_storage(f"service=links dbname={database} user=postgres connect_timeout=2", cluster="c") as storage:
        assert await storage.save([SAVE]) == [True]


async def test_both_connections_are_made_anew_when_one_is_lost(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        before = postgres.execute(PROCESSES, [database])
        end_connections(postgres, database, 1)
        assert await storage.save([SAVE]) == [True]
        assert await storage.fences([KEY]) == [SAVE.fence]
        postgres.wait_until("SELECT count(*) = 2 FROM pg_stat_activity WHERE datname = %s", [database])
        assert set(before).isdisjoint(postgres.execute(PROCESSES, [database]))


async def test_a_caller_that_leaves_costs_no_connection_and_its_answer_goes_to_no_other(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.save([SAVE])
        await storage.fences([KEY])
        before = postgres.execute(PROCESSES, [database])
        with postgres.paused(database), trio.move_on_after(0.02) as scope:
            await storage.fences([KEY])
        assert scope.cancelled_caught
        assert await storage.fences([("links", b"other")]) == [None]
        assert postgres.execute(PROCESSES, [database]) == before


@pytest.mark.parametrize(("option", "idle"), [("", 30), ("&keepalives_idle=7", 7)])
async def test_a_quiet_connection_is_probed_within_a_minute(postgres, database, option, idle):
    async def relay(near):
        async def copy(source, sink):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await sink.send_all(data)

        async with await trio.open_unix_socket(postgres.folder / ".s.PGSQL.5432") as far, trio.open_nursery() as both:
            both.start_soon(copy, near, far)
            both.start_soon(copy, far, near)

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, relay, [listener])
        url = f"postgresql://postgres@127.0.0.1:{listener.socket.getsockname()[1]}/{database}?sslmode=disable{option}"
        async with open_storage(url, cluster="c") as storage:
            for connection in storage._primary._server.connections:
                with socket.fromfd(connection._link.socket, socket.AF_INET, socket.SOCK_STREAM) as copy:
                    assert copy.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                    assert copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == idle
        nursery.cancel_scope.cancel()


async def test_a_host_whose_name_sounds_like_a_refusal_is_waited_for(tmp_path, monkeypatch):
    monkeypatch.setattr(location, "OPEN_WITHIN", 0)
    with pytest.raises(StorageError, match="authentication-db"):
        async with open_storage("host=/nonexistent/authentication-db dbname=links", cluster="c"):
            pass


@pytest.mark.parametrize(
    ("reason", "is_final"),
    [
        ("failed to resolve host 'authentication-db': [Errno -2] Name or service not known", False),
        ('connection to server at "password-db" (10.0.0.1), port 5432 failed: Connection refused', False),
        ('connection to server at "db", port 5432 failed: FATAL: too many connections for role "invalid"', False),
        ('connection to server at "db", port 5432 failed: FATAL: password authentication failed for user "a"', True),
        ('connection to server at "db", port 5432 failed: FATAL: database "it\'s" does not exist', True),
    ],
)
def test_only_the_words_of_a_failure_make_it_a_refusal_and_not_its_names(reason, is_final):
    assert is_refusal(reason) == is_final


async def test_a_password_is_read_again_for_each_connection_and_another_database_needs_a_restart(
    postgres, database, tmp_path, caplog
):
    async def write_after_a_lost_connection(value):
        end_connections(postgres, database)
        await store.put(node, "k", value)

    store, file, other = KeyValue("kv", int, durable=True), tmp_path / "url", postgres.new_database()
    postgres.execute(f"CREATE USER {database} SUPERUSER PASSWORD 's3cr3t1'")
    file.touch(0o600)
    file.write_text(postgres.url(database, f"{database}:s3cr3t1"))
    async with open_nodes(1, store, storage_file=file) as (node,):
        file.write_text(postgres.url(database, f"{database}:s3cr3t2"))
        await write_after_a_lost_connection(1)  # the file is ahead of the server
        postgres.execute(f"ALTER USER {database} PASSWORD 's3cr3t2'")
        await write_after_a_lost_connection(2)
        file.write_text("")
        await write_after_a_lost_connection(3)
        assert "keeps the credentials that it has" in caplog.text
        file.write_text(postgres.url(other, f"{database}:s3cr3t3"))
        postgres.execute(f"ALTER USER {database} PASSWORD 's3cr3t3'")
        await write_after_a_lost_connection(4)
        assert f"/{other}, but the node keeps using" in caplog.text
    assert postgres.execute("SELECT to_regclass('swimring_states')", database=other) == [(None,)]
    assert "s3cr3t" not in caplog.text


async def test_a_password_that_all_hosts_refuse_stops_a_starting_node(postgres):
    with pytest.raises(ConfigError, match="password authentication failed"):
        async with open_storage(f"host={postgres.folder},{postgres.folder} user=ada password=wrong", cluster="c"):
            pass
