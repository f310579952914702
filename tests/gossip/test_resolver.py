"""Host names that cannot be resolved: they affect only the members that have them."""

from __future__ import annotations

import socket
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import trio

from swimring.gossip.resolver import Resolver
from swimring.identity import Address, NodeId
from swimring.net import SocketNetwork
from swimring.security import Keyring
from swimring.swim import Envelope, Gossip, Ping, Profile, Rumour, Status, encode_datagram, tag_key
from swimring.testing import HostNetwork
from tests.support.membership.gossip_nodes import PORT, GossipNode, open_cluster, record_of, simulated

pytestmark = pytest.mark.slow

LOCAL = Profile.local()
STUCK = "stuck.example"


def let_the_resolver_hang(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Never resolves the names under ``STUCK``; the list gets the time of each attempt."""
    attempts: list[float] = []
    resolve = HostNetwork.resolve

    async def slow(network: HostNetwork, address: Address) -> list[Address]:
        if address.host == STUCK:
            attempts.append(trio.current_time())
            await trio.sleep_forever()
        return await resolve(network, address)

    monkeypatch.setattr(HostNetwork, "resolve", slow)
    return attempts


@simulated
async def test_a_join_does_not_wait_for_a_host_name_that_cannot_be_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    let_the_resolver_hang(monkeypatch)
    async with open_cluster() as cluster:
        await cluster.start("a", profile=LOCAL)
        me = await cluster.start("me", profile=LOCAL)
        with trio.fail_after(3 * LOCAL.stream_patience):
            assert await me.gossiper.join([Address(STUCK, PORT), Address("a", PORT)]) == 1


@simulated
async def test_a_member_with_an_unresolvable_host_name_does_not_delay_the_probes_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attempts = let_the_resolver_hang(monkeypatch)
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LOCAL)
        ghost = replace(record_of(nodes[0], "n1"), name="ghost", address=Address(STUCK, PORT))
        for node in nodes:
            node.gossiper.learn([ghost])
        started = trio.current_time()
        cluster.lose(nodes[3])
        with trio.fail_after(15):
            for node in nodes[:3]:
                await node.wait(partial(_is_dead, node, "n3"))
        # Looked up once in a while, and not for every packet that is meant for it.
        assert len(attempts) <= 3 * (1 + (trio.current_time() - started) // 10) * 2


@pytest.mark.parametrize("status", [Status.LEFT, Status.ALIVE])
@simulated
async def test_unresolvable_host_names_delay_no_answer(monkeypatch: pytest.MonkeyPatch, status: Status) -> None:
    let_the_resolver_hang(monkeypatch)
    async with open_cluster() as cluster:
        me, *others = await cluster.start_all(3, profile=LOCAL)
        wire = await cluster.network.at("wire").bind(Address("wire", PORT))
        await trio.sleep(5)
        for number in range(10):
            ghost = replace(record_of(me, "n1"), name=f"ghost{number}", address=Address(STUCK, number), status=status)
            accused = Rumour(member=replace(me.gossiper.me, status=Status.SUSPECT), accuser=ghost.name)
            for message, to in ((Ping(), me.gossiper.me.id), (Ping(), NodeId(me.name, 0)), (Gossip(), None)):
                said = Envelope(
                    source=ghost.id,
                    incarnation=1,
                    destination=to,
                    message=message,
                    rumours=(Rumour(member=ghost), accused),
                )
                await wire.datagrams.send(encode_datagram(said, key=tag_key("test")), me.address)
            await trio.sleep(1)
        trips = [rtt for node in others for name, rtt in node.recorder.probes if name == me.name]
        assert len(trips) > 5
        assert max(rtt or 1.0 for rtt in trips) < LOCAL.shortest_probe_timeout


@simulated
async def test_a_failing_name_server_makes_no_member_unreachable_and_delays_no_ack(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(5, profile=LOCAL)
        await trio.sleep(30)

        async def dead(_network: HostNetwork, _address: Address) -> list[Address]:
            await trio.sleep_forever()
            raise AssertionError

        monkeypatch.setattr(HostNetwork, "resolve", dead)
        await trio.sleep(180)
        trips = [rtt for node in nodes for _, rtt in node.recorder.probes]
        assert len(trips) > 5 * 190
        assert max(rtt or 1.0 for rtt in trips) < LOCAL.probe_timeout
        assert all("suspect" not in node.recorder.statuses(other.name) for node in nodes for other in nodes)


@simulated
async def test_a_datagram_that_waits_for_a_look_up_is_sealed_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = HostNetwork.resolve

    async def slow(network: HostNetwork, address: Address) -> list[Address]:
        await trio.sleep(0.5 if address.host == "slow.example" else 0)
        return await resolve(network, address)

    monkeypatch.setattr(HostNetwork, "resolve", slow)
    async with open_cluster() as cluster:
        a = await cluster.start("a", profile=LOCAL, keyring=Keyring([b"k" * 32]))
        b = await cluster.start("b", profile=LOCAL, keyring=Keyring([b"k" * 32]), join=["a"])
        await trio.sleep(1)
        cluster.network.set_name("slow.example", "b")
        sender, slowly = a.gossiper._sender, replace(b.gossiper.me, address=Address("slow.example", PORT))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(sender.send, Gossip(), to=slowly))
            await sender.send_own_record(to=slowly)
            await trio.sleep(0.1)
            for _ in range(65):  # a receiver knows which of the last 64 it has had, and refuses what is older
                await sender.send_own_record(to=b.gossiper.me)
                await trio.sleep(0.002)  # they overtake each other by less than that
        await trio.sleep(1)
        assert b.recorder.refused == []


@simulated
async def test_rumours_for_members_whose_names_are_looked_up_are_not_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    let_the_resolver_hang(monkeypatch)
    async with open_cluster() as cluster:
        me, *_ = await cluster.start_all(3, profile=LOCAL)
        await trio.sleep(5)
        me.gossiper.learn([replace(record_of(me, "n1"), name="news")])
        assert me.gossiper.statistics().rumours == 1
        for number in range(100):
            ghost = replace(record_of(me, "n1"), name=f"ghost{number}", address=Address(STUCK, number))
            await me.gossiper._sender.gossip(to=ghost)
        assert me.gossiper.statistics().rumours == 1


@simulated
async def test_a_new_address_of_a_host_name_is_used_a_minute_later() -> None:
    async with open_cluster() as cluster:
        a, b, c = await cluster.start_all(3, profile=LOCAL)
        names = Resolver(cluster.network.at(a.name), a.binding.datagrams)
        name = Address("ring.example", PORT)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(names.run)
            with pytest.raises(OSError, match="not known"):
                await names.numeric(name)
            cluster.network.set_name(name.host, b.name)
            await trio.sleep(11)
            with pytest.raises(OSError, match="not known"):
                await names.numeric(name)
            await trio.sleep(1)
            assert await names.numeric(name) == b.address
            cluster.network.set_name(name.host, c.name)
            await trio.sleep(58)
            assert await names.numeric(name) == b.address
            await trio.sleep(2)
            assert await names.numeric(name) == b.address, "no task waits for the answer"
            await trio.sleep(1)
            assert await names.numeric(name) == c.address
            nursery.cancel_scope.cancel()


def set_addresses(monkeypatch: pytest.MonkeyPatch, name: str, *hosts: str) -> None:
    """Let the system's resolver return these addresses for ``name``, in this order."""
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, port: int, *args: Any, **options: Any) -> list[Any]:
        if host != name or options.get("flags"):
            return resolve(host, port, *args, **options)
        return [found for each in hosts for found in resolve(each, port, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize(("here", "other"), [("127.0.0.1", "::1"), ("::1", "127.0.0.1")])
async def test_of_a_name_with_two_address_families_the_one_of_the_socket_is_used(
    here: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    network, name = SocketNetwork(), Address("dual.example", PORT)
    binding = await network.bind(Address(here, 0))
    set_addresses(monkeypatch, name.host, other, here)
    assert await Resolver(network, binding.datagrams).numeric(name) == Address(here, PORT)
    set_addresses(monkeypatch, name.host, other)
    with pytest.raises(OSError, match="no address that this socket reaches"):
        await Resolver(network, binding.datagrams).numeric(name)
    binding.close()


def _is_dead(node: GossipNode, name: str) -> bool:
    return name in node.sees(Status.DEAD)
