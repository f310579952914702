"""Deaths reported by full states: they accuse and never kill, and the limit of accusations does not apply to them."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.net import Datagrams
from swimring.swim import Profile, Status, decode_datagram, encode_datagram, shortest_suspicion, tag_key
from tests.support.membership.gossip_crowd import active_in, open_crowd
from tests.support.membership.gossip_nodes import open_cluster, simulated

if TYPE_CHECKING:
    from swimring.identity import Address

pytestmark = pytest.mark.costly
LAN = Profile.lan()
_KEY = tag_key("crowd")


@pytest.mark.parametrize("lost", [False, True], ids=["killed", "machines lost"])
@pytest.mark.parametrize("apart", [8, 60])
@simulated
async def test_after_a_partition_all_members_agree_on_the_deaths_of_the_other_side(
    apart: float, lost: bool, seed: int
) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=LAN)
        here, there, dying = nodes[:3], nodes[3:5], nodes[5:]
        with cluster.network.partition([node.name for node in here], [node.name for node in (*there, *dying)]):
            for node in dying:
                (cluster.lose if lost else cluster.crash)(node)
            await trio.sleep(apart)
        healed = trio.current_time()
        await cluster.wait_status([*here, *there], [node.name for node in dying], Status.DEAD)
        await cluster.settle([*here, *there])
        assert trio.current_time() - healed < 30


@simulated
async def test_a_member_that_missed_the_rumours_of_a_death_detects_it_within_seconds(
    seed: int,
) -> None:
    """An unconfirmed suspicion takes 33 s here, and members with the tombstone confirm none."""
    async with open_crowd() as crowd:
        await crowd.gather(24, within=1)
        await crowd.quiet()
        victim, straggler, *others = crowd.present
        with crowd.network.isolate(straggler.host):
            crowd.crash([victim])
            for person in others[:2]:
                person.gossiper.suspect_connection(victim.name)
            await trio.sleep(1.5)  # and the rumour is spread
            record = straggler.gossiper.member(victim.name)
        assert record is not None
        assert record.status.active
        assert await crowd.agree() < 4


@simulated
async def test_a_member_that_missed_the_rumours_of_a_lost_machine_needs_a_confirmed_suspicion(
    seed: int,
) -> None:
    """A lost machine refuses nothing, and the others have buried it: all they can confirm with is that they have."""
    async with open_crowd() as crowd:
        crowd.tap = lambda name, datagrams: _HearsNoIll(datagrams, of="p5") if name == "p9" else datagrams
        await crowd.gather(24, within=1)
        await crowd.quiet()
        straggler, victim = crowd.people["p9"], crowd.people["p5"]
        crowd.lose([victim])
        others = [person for person in crowd.present if person is not straggler]
        while any(victim.name in active_in(person) for person in others):  # noqa: ASYNC110 - as in `Crowd.agree`
            await trio.sleep(0.1)
        record = straggler.gossiper.member(victim.name)
        assert record is not None
        assert record.status.active
        assert await crowd.agree() < shortest_suspicion(LAN, 24)  # an unconfirmed suspicion takes 10 s and more


@simulated
async def test_after_a_partition_few_ports_of_reported_deaths_are_tried(seed: int) -> None:
    """Most of them are alive and refute at once: a healing cluster must not dial all members from all nodes."""
    async with open_crowd() as crowd:
        await crowd.gather(60, within=1)
        await crowd.quiet()
        hosts = [person.host for person in crowd.present]
        with crowd.network.partition(hosts[::2], hosts[1::2]):
            await trio.sleep(25)
            # Suspects are probed first, so that the last member of the other side can wait 20 s for its first probe.
            while any(len(active_in(person)) > 30 for person in crowd.present):  # noqa: ASYNC110 - as in `Crowd.agree`
                await trio.sleep(1)
        assert {len(active_in(person)) for person in crowd.present} == {30}
        before = {host: crowd.network.statistics(host).connections_dialled for host in hosts}
        healed = await crowd.agree()
        most = max(crowd.network.statistics(host).connections_dialled - before[host] for host in hosts)
        assert most < 10 * (healed + 1)


class _HearsNoIll(Datagrams):
    """Gets no rumour about one member in datagrams except that it is alive."""

    def __init__(self, datagrams: Datagrams, *, of: str) -> None:
        self._datagrams = datagrams
        self._of = of

    def reaches(self, to: Address) -> bool:
        return self._datagrams.reaches(to)

    async def send(self, payload: bytes, to: Address) -> None:
        await self._datagrams.send(payload, to)

    async def receive(self) -> list[tuple[bytes, Address]]:
        return [(self._without(payload), source) for payload, source in await self._datagrams.receive()]

    def _without(self, payload: bytes) -> bytes:
        envelope = decode_datagram(payload, key=_KEY)
        rumours = tuple(
            rumour
            for rumour in envelope.rumours
            if rumour.member.name != self._of or rumour.member.status is Status.ALIVE
        )
        return encode_datagram(dataclasses.replace(envelope, rumours=rumours), key=_KEY)

    def close(self) -> None:
        self._datagrams.close()
