"""Experiments with crowds in virtual time: idle load and false deaths."""

from __future__ import annotations

import dataclasses
import functools
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import trio

from swimring.net import Datagrams
from swimring.swim import (
    Gossip,
    Profile,
    Rumour,
    Status,
    decode_datagram,
    encode_datagram,
    tag_key,
)
from swimring.testing import PASS, Packet, Verdict, dice, run_simulation
from tests.support.membership.gossip_crowd import Crowd, host_of, open_crowd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.identity import Address

LAN = Profile.lan()
PLAIN_LAN = dataclasses.replace(LAN, health_limit=0, suspicion_beta=1, lag_tolerance=1e9)
_KEY = tag_key("crowd")


# ------------------------------------------------------------------------------------------------------------ load


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """The traffic of an idle member per probe period.

    Attributes:
        members: how many there are.
        datagrams: pings and acks.
        datagram_bytes: in these.
        stream_bytes: in exchanges of states.
    """

    members: int
    datagrams: float
    datagram_bytes: float
    stream_bytes: float


def idle_load(members: int, *, seconds: float = 100, seed: int = 1) -> Load:
    """Count the traffic of an idle cluster."""
    return run_simulation(functools.partial(_idle_load, members, seconds), seed=seed)


async def _idle_load(members: int, seconds: float) -> Load:
    async with open_crowd() as crowd:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        before = [crowd.network.statistics(person.host) for person in crowd.people.values()]
        await trio.sleep(seconds)
        after = [crowd.network.statistics(person.host) for person in crowd.people.values()]
    pairs, share = list(zip(before, after, strict=True)), seconds / LAN.probe_interval * members
    return Load(
        members=members,
        datagrams=sum(b.datagrams_sent - a.datagrams_sent for a, b in pairs) / share,
        datagram_bytes=sum(b.datagram_bytes_sent - a.datagram_bytes_sent for a, b in pairs) / share,
        stream_bytes=sum(b.stream_bytes_sent - a.stream_bytes_sent for a, b in pairs) / share,
    )


# ------------------------------------------------------------------------------------------------- false positives


@asynccontextmanager
async def open_lan_crowd(*, lifeguard: bool) -> AsyncIterator[Crowd]:
    """Open a crowd with the profile lan, without Lifeguard and our additions unless ``lifeguard``.

    This switches off: the local health of members, the longer first suspicion, the notice to suspects in pings and acks
    (the buddy system), the doubt of processes with late timers, and the confirmation of deaths that rest on a time-out.
    """
    async with open_crowd(profile=LAN if lifeguard else PLAIN_LAN) as crowd:
        if not lifeguard:
            crowd.tap = lambda _name, datagrams: _WithoutLifeguard(datagrams)
        yield crowd


class _WithoutLifeguard(Datagrams):
    """A socket that removes the record of the receiver from pings and acks, and the accuser from declared deaths."""

    def __init__(self, datagrams: Datagrams) -> None:
        self._datagrams = datagrams

    def reaches(self, to: Address) -> bool:
        return self._datagrams.reaches(to)

    async def send(self, payload: bytes, to: Address) -> None:
        envelope = decode_datagram(payload, key=_KEY)
        receiver = envelope.destination
        if receiver is not None and envelope.rumours:
            rumours = [
                Rumour(member=one.member) if one.member.status is Status.DEAD else one for one in envelope.rumours
            ]
            if not isinstance(envelope.message, Gossip):
                rumours = [rumour for rumour in rumours if rumour.member.name != receiver.name]
            payload = encode_datagram(dataclasses.replace(envelope, rumours=tuple(rumours)), key=_KEY)
        await self._datagrams.send(payload, to)

    async def receive(self) -> list[tuple[bytes, Address]]:
        return await self._datagrams.receive()

    def close(self) -> None:
        self._datagrams.close()


@dataclass(frozen=True, slots=True, kw_only=True)
class FalsePositives:
    """How often healthy members were declared dead, over the events of all members (Lifeguard, section V).

    Attributes:
        members: how many there are.
        slow: how many of them were not well.
        lifeguard: whether it was on; `open_lan_crowd` lists its parts.
        everywhere: events at any member.
        at_the_well: those at members that were well themselves.
        suspicions: how often a healthy member became a suspect of another one.
        agreed_after: seconds from the end until all views were equal.
    """

    members: int
    slow: int
    lifeguard: bool
    everywhere: int
    at_the_well: int
    suspicions: int
    agreed_after: float


def false_positives(
    members: int,
    slow: int,
    *,
    lifeguard: bool,
    blocked: float = 10.0,
    working: float = 1.0,
    seconds: float = 120.0,
    seed: int = 1,
) -> FalsePositives:
    """Alternate ``slow`` members between ``blocked`` seconds without traffic and ``working`` seconds of work.

    Their timers go on meanwhile, as in the experiments of the paper: such a member is cut off and does not know it.
    """
    scenario = functools.partial(_false_positives, members, slow, lifeguard, blocked, working, seconds)
    return run_simulation(scenario, seed=seed)


async def _false_positives(
    members: int,
    slow: int,
    lifeguard: bool,
    blocked: float,
    working: float,
    seconds: float,
) -> FalsePositives:
    async with open_lan_crowd(lifeguard=lifeguard) as crowd:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        rng = dice("slow", members, slow, crowd.network.seed)
        ill = {person.name for person in rng.sample(crowd.present, slow)}
        tally = _Tally(crowd, ill)

        async def suffer(name: str) -> None:
            await trio.sleep(rng.uniform(0, blocked))
            while True:
                with crowd.network.isolate(host_of(name)):
                    await trio.sleep(blocked)
                await trio.sleep(working)

        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for name in sorted(ill):
                    nursery.start_soon(suffer, name)
        return await tally.result(lifeguard)


class _Tally:
    """Counts status changes of healthy members."""

    def __init__(self, crowd: Crowd, ill: set[str]) -> None:
        self._crowd = crowd
        self._ill = ill
        self._everywhere = self._at_the_well = self._suspicions = 0
        crowd.watch.on_change = self._heard

    def _heard(self, who: str, about: str, status: str) -> None:
        if about not in self._ill:
            self._everywhere += status == "dead"
            self._at_the_well += status == "dead" and who not in self._ill
            self._suspicions += status == "suspect"

    async def result(self, lifeguard: bool) -> FalsePositives:
        agreed_after = await self._crowd.agree()
        return FalsePositives(
            members=len(self._crowd.people),
            slow=len(self._ill),
            lifeguard=lifeguard,
            everywhere=self._everywhere,
            at_the_well=self._at_the_well,
            suspicions=self._suspicions,
            agreed_after=agreed_after,
        )


Pause = Literal["stopped", "blocked"]
"""A stopped process, whose timers wait as well; and one whose messages wait while its timers run."""

_CUT = Verdict(cut=True)


@dataclass(frozen=True, slots=True)
class _Blocked:
    """A cut between each of ``hosts`` and every other host. One fault for all is cheaper than one for each."""

    hosts: frozenset[str]

    def judge(self, packet: Packet) -> Verdict:
        return _CUT if packet.source in self.hosts or packet.target in self.hosts else PASS


def random_pauses(
    members: int,
    *,
    kind: Pause,
    lifeguard: bool,
    bursts: int = 20,
    share: float = 0.05,
    within: float | None = None,
    seed: int = 1,
) -> FalsePositives:
    """G14: 5 % loss, and ``bursts`` times a random ``share`` of the members, of one half, pauses for 5 to 15 s.

    They begin at random times ``within`` so many seconds and overlap, or come one after the other.
    """
    scenario = functools.partial(_random_pauses, members, kind, lifeguard, bursts, share, within)
    return run_simulation(scenario, seed=seed)


async def _random_pauses(
    members: int, kind: Pause, lifeguard: bool, bursts: int, share: float, within: float | None
) -> FalsePositives:
    async with open_lan_crowd(lifeguard=lifeguard) as crowd:
        await crowd.gather(members, within=5)
        await crowd.agree()
        rng = dice("pauses", members, crowd.network.seed)
        half = rng.sample(crowd.present, members // 2)
        pausing: set[str] = set()
        tally = _Tally(crowd, {person.name for person in half})

        async def burst(after: float) -> None:
            await trio.sleep(after)
            well = [person for person in half if person.name not in pausing]
            victims = rng.sample(well, max(1, round(share * members)))
            names = {victim.name for victim in victims}
            pausing.update(names)
            blocked = _Blocked(frozenset(victim.host for victim in victims))
            with crowd.paused(victims) if kind == "stopped" else crowd.network.inject(blocked):
                await trio.sleep(rng.uniform(5, 15))
            pausing.difference_update(names)

        with crowd.network.loss(0.05):
            if within is None:
                for _ in range(bursts):
                    await burst(0)
                    await trio.sleep(rng.uniform(0, 5))
            else:
                async with trio.open_nursery() as nursery:
                    for _ in range(bursts):
                        nursery.start_soon(burst, rng.uniform(0, within))
            return await tally.result(lifeguard)
