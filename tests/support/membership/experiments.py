"""Experiments with crowds in virtual time: detection, dissemination, idle load and false deaths."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from contextlib import asynccontextmanager
from dataclasses import dataclass
from statistics import mean
from typing import TYPE_CHECKING, Literal

import trio

from swimring.net import Datagrams
from swimring.swim import (
    Gossip,
    Metadata,
    Profile,
    Rumour,
    Status,
    decode_datagram,
    encode_datagram,
    shortest_suspicion,
    tag_key,
)
from swimring.testing import PASS, Packet, Verdict, dice, run_simulation
from tests.support.membership.gossip_crowd import RESOLUTION, Crowd, CrowdMember, host_of, open_crowd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from swimring.identity import Address

LAN = Profile.lan()
PLAIN_LAN = dataclasses.replace(LAN, health_limit=0, suspicion_beta=1, lag_tolerance=1e9)
LARGE = 1000
_KEY = tag_key("crowd")


# ------------------------------------------------------------------------------------------------------- detection


@dataclass(frozen=True, slots=True, kw_only=True)
class Detection:
    """The detection times of lost machines in probe periods. Refused connections do not help here.

    Attributes:
        members: how many there are.
        losses: how many machines were lost, one after the other.
        suspected: mean time until a member suspected it.
        paper: SWIM's e / (e - 1), for n: rounds until the first probe of it if all begin at one moment and pick any.
        theory: 1 + (n - 1) / n: the first of n - 1 rounds in random order, and the round itself.
        dead: mean time until a member declared it dead.
        dead_theory: the same and the shortest suspicion.
        known: mean time until all members had the news.
    """

    members: int
    losses: int
    suspected: float
    paper: float
    theory: float
    dead: float
    dead_theory: float
    known: float


def first_detection(members: int, *, losses: int = 40, seed: int = 1) -> Detection:
    """Lose one machine after the other; each restarts when all members know."""
    return run_simulation(functools.partial(_first_detection, members, losses), seed=seed)


async def _first_detection(members: int, losses: int) -> Detection:
    rng, period = dice("losses", members), LAN.probe_interval
    suspected, dead, known = [], [], []
    async with open_crowd() as crowd:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        for number in range(losses):
            await trio.sleep(rng.uniform(1, 3))
            victim = rng.choice(crowd.present)
            lost = trio.current_time()
            news = _News(crowd, victim.name, members - 1)
            crowd.lose([victim])
            await news.all_know.wait()
            suspected.append((news.first["suspect"] - lost) / period)
            dead.append((news.first["dead"] - lost) / period)
            known.append((trio.current_time() - lost) / period)
            await crowd.arrive(victim.name, number + 2)
            await crowd.quiet()
    theory = 1 + (members - 1) / members
    return Detection(
        members=members,
        losses=losses,
        suspected=mean(suspected),
        paper=1 / (1 - (1 - 1 / (members - 1)) ** (members - 1)),
        theory=theory,
        dead=mean(dead),
        dead_theory=theory + shortest_suspicion(LAN, members) / period,
        known=mean(known),
    )


class _News:
    """Return the time of the first suspicion, and that at which all have declared the member dead."""

    def __init__(self, crowd: Crowd, about: str, hearers: int) -> None:
        self.first: dict[str, float] = {}
        self.all_know = trio.Event()
        self._about = about
        self._left = hearers
        crowd.watch.on_change = self._heard

    def _heard(self, _who: str, about: str, status: str) -> None:
        if about == self._about:
            self.first.setdefault(status, trio.current_time())
            self._left -= status == "dead"
            if not self._left:
                self.all_know.set()


@dataclass(frozen=True, slots=True, kw_only=True)
class Stragglers:
    """The seconds between the first and the last member that noticed a killed process.

    Attributes:
        members: how many there are.
        loss: share of the datagrams that is lost.
        deaths: how many there were, one after the other, each noticed at once by two members that lost a connection.
        late: of how many the last one knew more than a second after the first one.
        longest: the longest time between these two.
    """

    members: int
    loss: float
    deaths: int
    late: int
    longest: float


def stragglers(members: int, *, loss: float, deaths: int = 60, seed: int = 1) -> Stragglers:
    """Kill one process after the other; each restarts when all members know."""
    return run_simulation(functools.partial(_stragglers, members, loss, deaths), seed=seed)


async def _stragglers(members: int, loss: float, deaths: int) -> Stragglers:
    rng, spreads = dice("stragglers", members), []
    async with open_crowd() as crowd:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        for number in range(deaths):
            await trio.sleep(rng.uniform(1, 2))
            victim, *neighbours = rng.sample(crowd.present, 3)
            news = _News(crowd, victim.name, members - 1)
            with crowd.network.loss(loss):
                crowd.crash([victim])
                for neighbour in neighbours:
                    neighbour.gossiper.suspect_connection(victim.name)
                await news.all_know.wait()
            spreads.append(trio.current_time() - news.first["dead"])
            await crowd.arrive(victim.name, number + 2)
            await crowd.quiet()
    late = sum(spread > 1 for spread in spreads)
    return Stragglers(members=members, loss=loss, deaths=deaths, late=late, longest=max(spreads))


# --------------------------------------------------------------------------------------------------- dissemination


@dataclass(frozen=True, slots=True, kw_only=True)
class Spread:
    """The spread of news in gossip intervals.

    A member that has no other news passes news on at once, so that in a quiet cluster news runs ahead of the
    rounds, at the pace of the network. In a busy one all spreaders are between two rounds, as in the theory. Pings and
    acks carry rumours as well.

    Attributes:
        members: how many there are.
        busy: whether ten other updates a second were in flight.
        log: the natural logarithm of the number of members.
        half: mean intervals until half of them knew.
        all: until the last one did.
        worst: the same of the worst update.
    """

    members: int
    busy: bool
    log: float
    half: float
    all: float
    worst: float


def dissemination_rounds(members: int, *, busy: bool, updates: int = 20, seed: int = 1) -> Spread:
    """Change the metadata of one random member after the other."""
    return run_simulation(functools.partial(_dissemination_rounds, members, busy, updates), seed=seed)


async def _dissemination_rounds(members: int, busy: bool, updates: int) -> Spread:
    rng, halves, last = dice("updates", members), [], []
    async with open_crowd() as crowd, trio.open_nursery() as nursery:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        chatting = rng.sample(crowd.present, max(2, members // 10)) if busy else []
        if chatting:
            nursery.start_soon(_chat, chatting)
            await trio.sleep(2)
        for number in range(updates):
            await trio.sleep(rng.uniform(0, 2))
            source = rng.choice([person for person in crowd.present if person not in chatting])
            began = trio.current_time()
            await source.gossiper.update_metadata(Metadata(services=("crowd",), weight=number + 2))
            times = await _arrivals(crowd.present, source)
            rounds = [(time - began) / LAN.gossip_interval for time in times]
            halves.append(rounds[len(rounds) // 2])
            last.append(rounds[-1])
            if not busy:
                await crowd.quiet()
        nursery.cancel_scope.cancel()
    return Spread(
        members=members,
        busy=busy,
        log=math.log(members),
        half=mean(halves),
        all=mean(last),
        worst=max(last),
    )


async def _chat(people: Sequence[CrowdMember]) -> None:
    """Keep every member busy with updates to send."""
    for number, person in enumerate(itertools.cycle(people)):
        await person.gossiper.update_metadata(Metadata(services=("crowd",), weight=number % 100 + 2))
        await trio.sleep(0.1)


async def _arrivals(people: Sequence[CrowdMember], source: CrowdMember) -> list[float]:
    """Return the time at which each other member got the current record of ``source``, to a millisecond."""
    waiting, times = [person for person in people if person is not source], []
    while waiting:
        await trio.sleep(RESOLUTION)
        record = source.gossiper.me
        still = [person for person in waiting if person.gossiper.member(source.name) != record]
        times += [trio.current_time()] * (len(waiting) - len(still))
        waiting = still
    return times


@dataclass(frozen=True, slots=True, kw_only=True)
class Hearing:
    """The seconds until the last member had received a broadcast.

    Attributes:
        members: how many there are.
        said: how many broadcasts, of random members, one after the other.
        mean: of the last one to hear each.
        longest: the same, the worst.
    """

    members: int
    said: int
    mean: float
    longest: float


def broadcast_hearing(members: int, *, said: int = 20, seed: int = 1) -> Hearing:
    """Let one random member after the other send a broadcast, without loss."""
    return run_simulation(functools.partial(_broadcast_hearing, members, said), seed=seed)


async def _broadcast_hearing(members: int, said: int) -> Hearing:
    rng, last = dice("broadcasts", members), []
    async with open_crowd() as crowd:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        for number in range(said):
            await trio.sleep(rng.uniform(0, 2))
            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                for person in crowd.present:
                    await nursery.start(_hear_one, person)
                await rng.choice(crowd.present).gossiper.broadcast("figure", number)
            last.append(trio.current_time() - began)
    return Hearing(members=members, said=said, mean=mean(last), longest=max(last))


async def _hear_one(person: CrowdMember, *, task_status: trio.TaskStatus[None]) -> None:
    async with person.gossiper.broadcasts() as broadcasts:
        task_status.started()
        await anext(broadcasts)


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
