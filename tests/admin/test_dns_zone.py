"""What DNS answers about a simulated cluster."""

import random
import socket
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from ipaddress import ip_network

import pytest
import trio
import trio.testing
from dns import flags, message, opcode, rcode

from swimring import Request, Service
from swimring.admin.dns_server import _Server, open_dns_server
from swimring.admin.dns_zone import MOST_RECORDS, DnsZone
from swimring.cli.running.public_ports import _bind_for_dns
from swimring.identity import Address
from swimring.recipes import Registry
from swimring.testing import allow
from tests.support.simulation.simulated_nodes import node_at, simulated

pytestmark = pytest.mark.slow

clock = time.process_time  # taken before a simulation replaces it
SHOP, OTHER, REGISTRY = Service("Shop"), Service("eu.billing"), Registry("registry")


@asynccontextmanager
async def zone_of(network):
    """Run three nodes with the shop, one of them with a web server. The zone is that of the first."""
    common = {"join": ["10.0.0.1:7979"], "cluster": "Prod"}
    with allow("dnspython draws the ids of queries"):
        async with (
            node_at(network, "10.0.0.1", SHOP, OTHER, REGISTRY, **common) as first,
            node_at(network, "10.0.0.2", SHOP, tags={"http": "8000"}, **common),
            node_at(network, "10.0.0.3", SHOP, tags={"http": "junk"}, **common) as third,
        ):
            await first.wait_ring(SHOP, nodes=3)
            yield DnsZone(first, ["registry"], http_tag="http"), first, third


async def ask(zone, name, kind="A", *, is_datagram=True, **how):
    query = message.make_query(name, kind, **how)
    response = message.from_wire(await zone.respond(query.to_wire(), is_datagram=is_datagram))
    assert query.is_response(response)
    return response


def texts(section):
    return sorted(record.to_text() for records in section for record in records)


@simulated
async def test_a_service_has_the_members_that_serve_it_in_any_case_and_order(network):
    async with zone_of(network) as (zone, _, third):
        found = await ask(zone, "sHoP.pRoD.internal")
        assert (texts(found.answer), found.answer[0].ttl) == (["10.0.0.1", "10.0.0.2", "10.0.0.3"], 2)
        assert found.flags & flags.AA
        assert len({(await ask(zone, "shop.prod.internal")).answer[0][0].address for _ in range(30)}) == 3
        assert texts((await ask(zone, "eu.billing.prod.internal")).answer) == ["10.0.0.1"]
        assert {one.port for one in (await ask(zone, "_swimring._tcp.shop.prod.internal", "SRV")).answer[0]} == {7979}
        web = await ask(zone, "_http._tcp.shop.prod.internal", "SRV")
        assert (texts(web.answer), texts(web.additional)) == (["1 1 8000 0a000002.addr.prod.internal."], ["10.0.0.2"])
        assert texts((await ask(zone, "0a000002.addr.prod.internal")).answer) == ["10.0.0.2"]
        await third.cordon()
        await trio.sleep(2)
        assert texts((await ask(zone, "shop.prod.internal")).answer) == ["10.0.0.1", "10.0.0.2"]


@simulated
async def test_absence_has_its_code_and_an_soa_that_bounds_its_caching(network):
    async with zone_of(network) as (zone, *_):
        for name, kind, code in [
            ("shop.prod", "AAAA", rcode.NOERROR), ("shop.prod", "MX", rcode.NOERROR), ("prod", "A", rcode.NOERROR),
            ("_tcp.shop.prod", "A", rcode.NOERROR), ("billing.prod", "A", rcode.NOERROR),
            ("addr.prod", "A", rcode.NOERROR),
            ("shpo.prod", "A", rcode.NXDOMAIN), ("x.shop.prod", "A", rcode.NXDOMAIN),
            ("zz.addr.prod", "A", rcode.NXDOMAIN),
            ("db.registry.prod", "A", rcode.NXDOMAIN), ("#.registry.prod", "A", rcode.NXDOMAIN),
        ]:  # fmt: skip
            found = await ask(zone, f"{name}.internal", kind)
            assert (found.rcode(), found.answer, found.authority[0][0].minimum) == (code, [], 2), name
        assert (await ask(zone, "prod.internal", "SOA")).answer
        for name, kind, how in [
            ("example.com", "A", {}),
            ("prod.internal", "AXFR", {}),
            ("prod.internal", "A", {"rdclass": "CH"}),
        ]:
            assert (await ask(zone, name, kind, **how)).rcode() == rcode.REFUSED
        assert (await ask(zone, "shop.prod.internal", use_edns=1)).rcode() == rcode.BADVERS
        notify = message.make_query("prod.internal", "SOA")
        notify.set_opcode(opcode.NOTIFY)
        assert message.from_wire(await zone.respond(notify.to_wire(), is_datagram=True)).rcode() == rcode.NOTIMP


@simulated
async def test_registered_addresses_of_any_form_are_found_and_many_need_tcp(network):
    async with zone_of(network) as (zone, node, _), AsyncExitStack() as stack:
        for address in (
            "10.1.0.1:5432",
            "[fd00::1]:5433",
            "fd00::2",
            "postgres://me@db.example:5434/x",
            "/run/db.sock",
            "a b:x",
        ):
            await stack.enter_async_context(REGISTRY.announce(node, "db", address))
        assert texts((await ask(zone, "DB.registry.prod.internal")).answer) == ["10.1.0.1"]
        assert texts((await ask(zone, "db.registry.prod.internal", "AAAA")).answer) == ["fd00::1", "fd00::2"]
        records = (await ask(zone, "db.registry.prod.internal", "SRV")).answer[0]
        assert {one.port: str(one.target)[:10] for one in records} == {
            5432: "0a010001.a",
            5433: "fd00000000",
            5434: "db.example",
        }
        for number in range(40):
            await stack.enter_async_context(REGISTRY.announce(node, "many", f"10.2.0.{number}:80"))
        name = "many.registry.prod.internal"
        assert (await ask(zone, name)).flags & flags.TC
        assert len((await ask(zone, name, payload=4096)).answer[0]) == 40
        assert (await ask(zone, name, "SRV", payload=4096)).flags & flags.TC
        assert len((await ask(zone, name, "SRV", is_datagram=False)).answer[0]) == 40


@simulated
async def test_the_name_above_a_registered_one_exists(network):
    async with zone_of(network) as (zone, node, _), REGISTRY.announce(node, "eu.v2.api", "10.1.0.1:80"):
        for name, code in [
            ("v2.api", rcode.NOERROR), ("api", rcode.NOERROR), ("_tcp.api", rcode.NOERROR),
            ("pi", rcode.NXDOMAIN), ("v1.api", rcode.NXDOMAIN), ("eu", rcode.NXDOMAIN),
        ]:  # fmt: skip
            found = await ask(zone, f"{name}.registry.prod.internal")
            assert (found.rcode(), found.answer) == (code, []), name
        async with REGISTRY.announce(node, "a.later", "10.1.0.1:80"):
            await trio.sleep(2)
            assert (await ask(zone, "later.registry.prod.internal")).rcode() == rcode.NOERROR


@asynccontextmanager
async def zone_with_many(network):
    """Yield a zone whose registry has N instances under the name ``N``, and one more with IPv6."""
    crowd = Service("registry")

    @crowd.on("find", idempotent=True)
    async def find(request: Request, name: str) -> list[dict[str, str]]:
        hosts = [f"10.2.{number // 250}.{number % 250}" for number in range(int(name))]
        return [{"address": f"{host}:80"} for host in (*hosts, "[fd00::1]")]

    with allow("dnspython draws the ids of queries"):
        async with node_at(network, "10.0.0.1", crowd, cluster="prod") as node:
            yield DnsZone(node, ["registry"], http_tag="http")


@simulated
async def test_an_answer_for_very_many_instances_is_a_random_part_of_them(network):
    name = "1500.registry.prod.internal"
    async with zone_with_many(network) as zone:
        for kind in ("A", "SRV"):
            one, other = [texts((await ask(zone, name, kind, is_datagram=False)).answer) for _ in range(2)]
            assert (len(set(one)), one != other) == (MOST_RECORDS, True)
            short = await ask(zone, name, kind)
            assert (bool(short.flags & flags.TC), len(texts(short.answer)) > 5) == (True, True)
        assert texts((await ask(zone, name, "AAAA")).answer) == ["fd00::1"]


@simulated
async def test_the_cost_of_an_srv_answer_is_linear_at_most(network):
    async def cost(instances):
        query, began = message.make_query(f"{instances}.registry.prod.internal", "SRV").to_wire(), clock()
        await zone.respond(query, is_datagram=False)
        return clock() - began

    async with zone_with_many(network) as zone:
        few, many = [min([await cost(instances) for _ in range(3)]) for instances in (100, 1000)]
    assert many < 10 * few


class Echo:
    async def respond(self, wire, *, is_datagram):
        return wire


async def test_a_query_that_arrives_while_the_node_starts_is_answered_from_its_address():
    udp, tcp = _bind_for_dns(Address("0.0.0.0", 0))
    asked = "127.0.0.2", udp.getsockname()[1]
    with udp, tcp, trio.socket.socket(type=socket.SOCK_DGRAM) as client, trio.fail_after(60):
        await client.sendto(b"query", asked)
        async with open_dns_server(Echo(), udp, tcp, []):
            assert await client.recvfrom(100) == (b"query", asked)


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")])
async def test_an_answer_comes_from_the_address_that_was_asked(family, host):
    with socket.socket(family, socket.SOCK_DGRAM) as udp, socket.socket(family) as tcp:
        udp.bind((host, 0))
        asked = "127.0.0.2", udp.getsockname()[1]
        async with open_dns_server(Echo(), udp, tcp, []):
            with trio.socket.socket(type=socket.SOCK_DGRAM) as client, trio.fail_after(60):
                await client.sendto(b"query", asked)
                assert await client.recvfrom(100) == (b"query", asked)


async def test_answers_beyond_a_full_send_buffer_are_dropped(monkeypatch):
    # Unlike UDP on loopback, a pair of sockets fills its send buffer while the other end does not read.
    near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    near.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            near.send(bytes(1000))
    udp, tcp = _bind_for_dns(Address("127.0.0.1", 0))
    asked = udp.getsockname()
    with far, trio.socket.from_stdlib_socket(near) as full, udp, tcp, trio.fail_after(60):
        send = type(full).sendmsg
        async with open_dns_server(Echo(), udp, tcp, []):
            with trio.socket.socket(type=socket.SOCK_DGRAM) as client:
                with monkeypatch.context() as stalled:
                    stalled.setattr(type(full), "sendmsg", lambda _socket, buffers, *_: send(full, buffers))
                    for _ in range(3):
                        await client.sendto(b"dropped", asked)
                    await trio.testing.wait_all_tasks_blocked()
                await client.sendto(b"answered", asked)
                assert await client.recv(100) == b"answered"


@simulated
async def test_damaged_queries_get_a_short_answer_or_none(network):
    rng = random.Random(1)
    async with zone_of(network) as (zone, *_):
        whole = message.make_query("_http._tcp.shop.prod.internal", "SRV", use_edns=0, id=7).to_wire()
        assert await zone.respond(await zone.respond(whole, is_datagram=True), is_datagram=True) is None
        for _ in range(1500):
            damaged = bytearray(whole[: rng.choice([len(whole), rng.randrange(1, len(whole))])])
            for _ in range(rng.randrange(3)):
                damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            response = await zone.respond(bytes(damaged), is_datagram=True)
            assert response is None or (response[:2] == damaged[:2] and response[2] & 0x80 and len(response) <= 512)


@pytest.mark.parametrize(
    ("host", "is_answered"), [("127.0.0.2", True), ("::1", True), ("::ffff:10.1.2.3", True), ("192.0.2.1", False)]
)
def test_only_loopback_and_the_allowed_networks_are_answered(host, is_answered):
    assert _Server(None, [ip_network("10.0.0.0/8")])._allows(host) is is_answered


@simulated
async def test_any_gets_one_type_of_records_and_the_zone_has_a_name_server_with_an_address(network):
    async with zone_of(network) as (zone, *_):
        assert texts((await ask(zone, "shop.prod.internal", "ANY")).answer) == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
        assert (await ask(zone, "prod.internal", "ANY")).answer
        [server] = texts((await ask(zone, "prod.internal", "NS")).answer)
        assert texts((await ask(zone, server)).answer) == ["10.0.0.1"]


@simulated
async def test_the_target_of_an_srv_record_is_not_compressed(network):
    async with zone_of(network) as (zone, *_):
        query = message.make_query("_http._tcp.shop.prod.internal", "SRV")
        wire = await zone.respond(query.to_wire(), is_datagram=True)
        assert b"\x1f\x40\x080a000002\x04addr\x04prod\x08internal\x00" in wire  # the port 8000, and the whole name


@simulated
async def test_a_member_that_advertises_a_name_has_its_address_unless_that_is_loopback(network):
    network.set_name("one", "10.0.0.1")
    network.set_name("two", "10.0.0.2")
    with allow("dnspython draws the ids of queries"):
        async with (
            node_at(network, "10.0.0.1", SHOP, advertise="one:7979") as first,
            node_at(network, "10.0.0.2", SHOP, advertise="two:7979", join=["one:7979"]),
        ):
            await first.wait_ring(SHOP, nodes=2)
            zone = DnsZone(first, [], http_tag="http")
            assert texts((await ask(zone, "shop.test.internal")).answer) == ["10.0.0.1", "10.0.0.2"]
            assert texts((await ask(zone, "shop.test.internal", "SRV")).answer) == ["1 1 7979 one.", "1 1 7979 two."]
        network.set_name("box", "127.0.0.1")
        async with node_at(network, "10.0.0.3", SHOP, advertise="box:7979") as alone:
            zone = DnsZone(alone, [], http_tag="http")
            assert texts((await ask(zone, "shop.test.internal")).answer) == []
            assert texts((await ask(zone, "shop.test.internal", "ANY")).answer) == ["1 1 7979 box."]
