"""Faults that depend on the build of psycopg. `nox -s postgres` runs these tests with builds that have them."""

import ssl
import subprocess
import sys
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

import psycopg
import pytest
import trio
import trustme

from swimring.identity import Fence
from swimring.storage import RecordEdit, Save, Span, open_storage
from swimring.storage.postgres import primary
from tests.support.databases.postgres_server import find_pooler

pytestmark = pytest.mark.release

KEY, LIFE = ("chats", b"k"), bytes(16)
STUCK_AFTER = 60
READY_FOR_QUERY = b"Z\0\0\0\5"
# The rows fill two TLS records. The second does not fit into libpq's buffer beside the row that the first has cut.
MESSAGES = [RecordEdit(LIFE, bytes([1, number]), bytes(4_400)) for number in range(7)]


@pytest.fixture
def database(postgres):
    return postgres.new_database()


async def store(url, records):
    async with open_storage(url, cluster="c") as storage:
        await storage.prepare_records()
        save = Save(key=KEY, fence=Fence(1, "n1"), sequence=1, content=b"", may_insert=True, records=records)
        await storage.save([save])


@asynccontextmanager
async def open_tls_proxy(postgres, database):
    """Yield the URL of a proxy that sends each answer in one piece, which OpenSSL cuts into records of 16 KiB."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)

    async def send_answers(server, client):
        answer = bytearray()
        with suppress(trio.BrokenResourceError):
            async for data in server:
                answer += data
                if answer[:-1].endswith(READY_FOR_QUERY):
                    await client.send_all(answer)
                    answer.clear()

    async def serve(stream):
        await stream.receive_some()  # the request for TLS
        await stream.send_all(b"S")
        client = trio.SSLStream(stream, context, server_side=True)
        server = await trio.open_unix_socket(postgres.folder / ".s.PGSQL.5432")
        async with server, trio.open_nursery() as directions:
            directions.start_soon(send_answers, server, client)
            with suppress(trio.BrokenResourceError):
                async for data in client:
                    await server.send_all(data)
            directions.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        port = listener.socket.getsockname()[1]
        yield f"postgresql://postgres@127.0.0.1:{port}/{database}?sslmode=require&gssencmode=disable"
        nursery.cancel_scope.cancel()


async def test_a_page_of_records_arrives_through_a_tls_proxy(postgres, database):
    await store(postgres.url(database), MESSAGES)
    async with open_tls_proxy(postgres, database) as url, open_storage(url, cluster="c") as storage:
        page = await storage.read_records("chats", LIFE, Span(first=b"", end=b"\xff", limit=100))
    assert len(page.items) == len(MESSAGES)


async def test_a_database_is_copied_through_a_tls_proxy(postgres, database, tmp_path):
    await store(postgres.url(database), [edit._replace(value=bytes(2_250)) for edit in MESSAGES])  # read as hex digits
    async with open_tls_proxy(postgres, database) as url:
        with trio.fail_after(STUCK_AFTER):
            await trio.run_process([sys.executable, "-m", "swimring", "state", "copy", url, tmp_path / "copy.sqlite"])
    async with open_storage(tmp_path / "copy.sqlite", cluster="c") as storage:
        assert await storage.count_records("chats", LIFE, b"") == (len(MESSAGES), None)


@pytest.fixture
def rescuer(postgres):
    """A process that resumes the server after a long time, and ends. Without it, a frozen test would never fail."""
    server = (postgres.folder / "data/postmaster.pid").read_text().split()[0]
    program = f"import os, signal, time; time.sleep({STUCK_AFTER}); os.kill({server}, signal.SIGCONT)"
    with subprocess.Popen([sys.executable, "-Sc", program]) as process:
        yield process
        process.kill()


WITH_POOLER = pytest.param("pooler", marks=pytest.mark.skipif(not find_pooler(), reason="PgBouncer is not installed"))


@pytest.mark.parametrize("way", ["direct", WITH_POOLER])
async def test_the_cancellation_at_a_silent_server_stops_no_other_thread(postgres, database, monkeypatch, rescuer, way):
    monkeypatch.setattr(primary, "SILENT_AFTER", 0)
    with ExitStack() as stack:
        url = stack.enter_context(postgres.pooled(database)) if way == "pooler" else postgres.url(database)
        stack.callback(postgres.thaw)
        async with open_storage(url, cluster="c") as storage:  # its end waits for the thread that cancels
            postgres.freeze()
            with trio.move_on_after(0.2):
                await storage.fences([KEY])
        with pytest.raises(subprocess.TimeoutExpired):
            rescuer.wait(1)


async def test_an_abandoned_read_is_cancelled_although_no_login_succeeds(postgres, database, monkeypatch):
    async def wait_for_blocked(count):
        while postgres.execute("SELECT count(*) FROM pg_locks WHERE NOT granted") != [(count,)]:  # noqa: ASYNC110 - the server has no event
            await trio.sleep(0.02)

    monkeypatch.setattr(primary, "SILENT_AFTER", 0)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        with psycopg.connect(postgres.url(database)) as administrator, trio.fail_after(STUCK_AFTER):
            postgres.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
            administrator.execute("LOCK swimring_states")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(storage.fences, [KEY])
                await wait_for_blocked(1)
                nursery.cancel_scope.cancel()
            await wait_for_blocked(0)
