"""Servers of MongoDB that a node must not trust: an old primary that is cut off, and a standalone server.

MongoDB documents linearizable reads only for a filter that identifies one document. These tests show that an old
primary answers no batch or range either, so they have to pass with each new version of the server.
"""

from contextlib import suppress
from functools import partial

import pytest
import trio
import trustme

from swimring.identity import Fence
from swimring.storage import Existing, RecordEdit, Save, Span, Take, open_storage
from tests.support.databases.mongo_servers import ON_MONGODB, refusal_of, run_mongodb, wait_for
from tests.support.system.free_ports import free_port

pytestmark = ON_MONGODB

KEYS = [("chats", b"a"), ("chats", b"b")]
LIFE = b"1" * 16
OLD, NEW = Fence(5, "n1"), Fence(6, "n2")
EVERYTHING = Span(first=b"\0", end=b"\xff", limit=10)


class Network:
    """The links between the members of a replica set. A cut also drops the replies on open connections."""

    def __init__(self, nursery):
        self._nursery = nursery
        self.is_cut = False

    async def address_of(self, port):
        own = free_port()
        await self._nursery.start(partial(trio.serve_tcp, partial(self._relay, port), own, host="127.0.0.1"))
        return f"127.0.0.1:{own}"

    async def _relay(self, port, near):
        async def copy(source, sink):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    if not self.is_cut:
                        await sink.send_all(data)
            both.cancel_scope.cancel()

        async with await trio.open_tcp_stream("127.0.0.1", port) as far, trio.open_nursery() as both:
            both.start_soon(copy, near, far)
            both.start_soon(copy, far, near)


@pytest.fixture
def servers():
    with run_mongodb() as started:
        yield started


def promote_the_second(servers):
    config = servers.command("a1", "replSetGetConfig")["config"]
    alone = config["members"][1:]
    servers.command("a1", "replSetReconfig", config | {"members": alone}, force=True)
    wait_for(lambda: servers.command("a1", "hello")["isWritablePrimary"])


def saves(fence, **fields):
    return [Save(key=key, fence=fence, sequence=fence.number, content=b"x", may_insert=True, **fields) for key in KEYS]


async def answered(statements):
    """Return the names of the statements that get a result."""
    names = []

    async def run(name):
        await statements[name]()
        names.append(name)

    with trio.move_on_after(2):
        async with trio.open_nursery() as nursery:
            for name in statements:
                nursery.start_soon(run, name)
    return names


async def test_an_old_primary_that_is_cut_off_answers_nothing_that_a_node_acts_on(servers):
    def connect(member):
        careless = "w=1&journal=false&readConcernLevel=local&readPreference=nearest"
        return open_storage(f"{servers.url(at=member)}?directConnection=true&{careless}", cluster="c")

    async with trio.open_nursery() as nursery:
        network = Network(nursery)
        servers.add_set("a", members=2)
        hosts = [await network.address_of(port) for port in servers.ports.values()]
        stays_primary = {"electionTimeoutMillis": 600_000, "heartbeatIntervalMillis": 200}
        await trio.to_thread.run_sync(partial(servers.initiate, "a", hosts, settings=stays_primary))
        async with connect("a0") as old:
            await old.save(saves(OLD, records=[RecordEdit(LIFE, b"a", b"old")], entries={"i": b"old"}))
            network.is_cut = True
            await trio.to_thread.run_sync(promote_the_second, servers)
            async with connect("a1") as new:
                await new.take([Take(key=key, fence=NEW) for key in KEYS])
                assert await new.save(saves(NEW)) == [True, True]
            statements = {
                "check": partial(old.fences, KEYS),
                "check of new keys": partial(old.fences, [("chats", b"x"), ("chats", b"y")]),
                "rows": partial(old.rows_of, KEYS),
                "records": partial(old.read_records, "chats", LIFE, EVERYTHING),
                "search": partial(old.read_entries, "chats", "i", EVERYTHING, Existing()),
                "listing": partial(old.scan, "chats", Existing()),
                "take": partial(old.take, [Take(key=KEYS[0], fence=OLD)]),
                "save": partial(old.save, saves(OLD)),
            }
            assert await answered(statements) == []

            hello = await trio.to_thread.run_sync(servers.command, "a0", "hello")
            assert hello["isWritablePrimary"]  # so its stale rows were within reach
        nursery.cancel_scope.cancel()


async def test_a_standalone_server_is_reached_with_tls_and_refused(servers, tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(trusted := tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own := tmp_path / "server.pem")
    files = f"--tlsCAFile={trusted}", f"--tlsCertificateKeyFile={own}"
    servers.add("alone", "--tlsMode=preferTLS", "--tlsAllowConnectionsWithoutCertificates", *files)
    servers.command("alone", "ping")
    assert "this is a standalone server" in await refusal_of(f"{servers.url(at='alone')}?tls=true&tlsCAFile={trusted}")
