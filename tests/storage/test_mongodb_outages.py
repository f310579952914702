"""A node waits for a MongoDB that is starting, follows its certificates, and names the cause of an outage."""

import pytest
import trio
import trustme

from swimring import StorageError
from swimring.ownership.durable import storage_client
from swimring.storage import location, open_storage
from swimring.storage.database_copy import copy_database
from swimring.storage.mongodb import connection, tables
from tests.support.databases.mongo_servers import ON_MONGODB, run_mongodb, wait_for

pytestmark = ON_MONGODB

KEYS = [("chats", b"k")]


@pytest.fixture
def servers():
    with run_mongodb() as started:
        yield started


async def failure_of(storage, monkeypatch, *, once_it_has_seen):
    """Return the reason with which a check of a node fails."""
    await trio.to_thread.run_sync(wait_for, lambda: once_it_has_seen in (storage.cause_of_silence() or ""))
    monkeypatch.setattr(storage_client, "RESULT_WITHIN", 0.2)
    client = storage_client.StorageClient(None, storage, on_result=lambda _row: None)
    with pytest.raises(StorageError) as caught:
        await client.run("check", 1, lambda: storage.fences(KEYS))
    return caught.value.reason


async def test_a_backup_ends_if_the_server_does_not_answer_a_read_in_time(servers, monkeypatch, tmp_path):
    servers.initiate("a", servers.add_set("a"))
    async with open_storage(servers.url(at="a0"), cluster="c"):
        pass
    monkeypatch.setattr(tables, "OPERATION_WITHIN", 2.0)
    with (
        servers.failing("a0", "find", blockConnection=True, blockTimeMS=6_000),  # the block ends only after that
        pytest.raises(StorageError),
    ):
        await copy_database(servers.url(at="a0"), str(tmp_path / "backup.sqlite"))


async def test_a_set_with_an_arbiter_is_waited_for_warned_of_and_explained(servers, monkeypatch, caplog):
    hosts = servers.add_set("a", members=3)
    servers.command("a0", "ping")
    with monkeypatch.context() as patch:
        patch.setattr(location, "OPEN_WITHIN", 0)
        with pytest.raises(StorageError, match="does not exist yet"):
            async with open_storage(f"{servers.url(at='a0')}?directConnection=true", cluster="c"):
                pass
    members = [{"_id": number, "host": host, "arbiterOnly": number == 2} for number, host in enumerate(hosts)]
    servers.initiate("a", hosts, members=members)
    async with open_storage(servers.url(at="a0"), cluster="c") as storage:
        assert "an arbiter" in storage.advice()
        assert storage.advice() in caplog.text
        assert storage.cause_of_silence() is None
        servers.kill("a1")
        assert "only 1 of 3 members" in await failure_of(storage, monkeypatch, once_it_has_seen="refused")
        servers.kill("a0")
        reason = await failure_of(storage, monkeypatch, once_it_has_seen="no primary")
        assert f"{hosts[1]}: " in reason
        assert "refused" in reason


async def test_renewed_certificates_are_read_again(servers, monkeypatch, tmp_path):
    def issue(authority, side):
        authority.cert_pem.write_to_path(tmp_path / f"{side}-ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / f"{side}.pem")
        return f"tlsCAFile={tmp_path / side}-ca.pem", f"tlsCertificateKeyFile={tmp_path / side}.pem"

    monkeypatch.setattr(connection, "REFRESH_INTERVAL", 0.2)
    old, new = trustme.CA(), trustme.CA()
    servers.initiate("a", servers.add_set("a", "--tlsMode=allowTLS", *(f"--{one}" for one in issue(old, "server"))))
    async with open_storage(f"{servers.url(at='a0')}?tls=true&{'&'.join(issue(old, 'node'))}", cluster="c") as storage:
        with servers.killed("a0"):
            issue(new, "server")
        assert "certificate" in await failure_of(storage, monkeypatch, once_it_has_seen="certificate")
        issue(new, "node")
        await trio.to_thread.run_sync(wait_for, lambda: storage.cause_of_silence() is None)
        assert await storage.fences(KEYS) == [None]
