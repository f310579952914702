"""A crowd: up to a thousand gossiping members in one process, without rings and calls.

Each member runs all tasks of `open_gossiper` and a listener on a simulated host of its own. A whole node would add a
ring, which for a thousand nodes means a thousand times the same work.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from swimring.gossip import Gossiper, open_gossiper
from swimring.identity import Address, NodeId
from swimring.instrument import Instrument, Instruments
from swimring.swim import Metadata, Profile, Summary
from swimring.testing import SimulatedNetwork, dice, open_simulated_network
from swimring.testing.world.runtime.task_gate import TaskGate, belonging_to

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence

    from swimring.net import Datagrams

PORT = 7979
RESOLUTION = 0.001
"""Seconds to whose multiples arrivals are rounded, so that many share one iteration of the scheduler."""

SEEDS = ("10.0.0.0", "10.0.0.1", "10.0.0.2")
CHECK_INTERVAL = 0.1
"""Seconds between two comparisons of all views, which is the precision of measured convergence times."""


def host_of(name: str) -> str:
    """Return the host of the member ``name``."""
    high, low = divmod(int(name.removeprefix("p")), 256)
    return f"10.0.{high}.{low}"


class Watch:
    """Counters over the reports of all members."""

    def __init__(self) -> None:
        self.changes: Counter[str] = Counter()
        self.failed: list[tuple[str, BaseException]] = []
        self.probes = 0
        self.on_change: Callable[[str, str, str], None] | None = None
        """Called with the observing member, the observed member and the new status."""


class Observer(Instrument):
    """The instrument of one member."""

    __slots__ = ("name", "watch")

    def __init__(self, name: str, watch: Watch) -> None:
        self.name = name
        self.watch = watch

    def member_changed(self, name: str, status: str) -> None:
        self.watch.changes[status] += 1
        if self.watch.on_change is not None:
            self.watch.on_change(self.name, name, status)

    def probe_finished(self, name: str, rtt: float | None) -> None:
        self.watch.probes += 1

    def duty_failed(self, duty: str, error: BaseException) -> None:
        self.watch.failed.append((duty, error))


@dataclass(eq=False, slots=True)
class CrowdMember:
    """One member of a crowd."""

    name: str
    gossiper: Gossiper
    scope: trio.CancelScope
    here: bool = True
    settled: trio.Event = field(default_factory=trio.Event)
    """Set when it has joined, or has ended before."""

    @property
    def host(self) -> str:
        return host_of(self.name)


@dataclass
class Crowd:
    """Members p0, p1, ... on hosts with numeric addresses, which need no name look-up."""

    network: SimulatedNetwork
    gate: TaskGate
    nursery: trio.Nursery
    profile: Profile
    watch: Watch = field(default_factory=Watch)
    people: dict[str, CrowdMember] = field(default_factory=dict)
    tap: Callable[[str, Datagrams], Datagrams] = lambda _name, datagrams: datagrams
    """Wraps the datagram socket of a member."""
    welcome: Callable[[CrowdMember], None] = lambda _person: None
    """Called when a life of a member begins, before its first step."""

    @property
    def present(self) -> list[CrowdMember]:
        return [person for person in self.people.values() if person.here]

    async def gather(self, count: int, *, within: float) -> None:
        """Start ``count`` members at random times within ``within`` seconds; the first three are the seeds."""
        rng = dice("arrivals", self.network.seed)
        arrivals = [0.0] * 3 + [rng.uniform(0, within) for _ in range(count - 3)]
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(self.arrive, f"p{number}", 1, arrivals[number])

    async def arrive(self, name: str, generation: int, after: float = 0.0) -> None:
        """Start the life ``generation`` of a member; return when it has joined."""
        await trio.sleep(after)
        with belonging_to(host_of(name)):
            person: CrowdMember = await self.nursery.start(self._live, name, generation)
        self.people[name] = person
        await person.settled.wait()

    async def _live(self, name: str, generation: int, *, task_status: trio.TaskStatus[CrowdMember]) -> None:
        host = host_of(name)
        network = self.network.at(host)
        binding = await network.bind(Address(host, PORT))
        with trio.CancelScope() as scope:
            async with (
                open_gossiper(
                    cluster="crowd",
                    me=NodeId(name, generation),
                    address=binding.address,
                    metadata=Metadata(services=("crowd",)),
                    datagrams=self.tap(name, binding.datagrams),
                    network=network,
                    host=self.network.host(host),
                    profile=self.profile,
                    instruments=Instruments([Observer(name, self.watch)]),
                    seeds=[Address(seed, PORT) for seed in SEEDS],
                ) as gossiper,
                trio.open_nursery() as nursery,
            ):
                person = CrowdMember(name, gossiper, scope)
                self.welcome(person)
                task_status.started(person)
                nursery.start_soon(self._join, person)
                while True:
                    stream, remote = await binding.listener.accept()
                    nursery.start_soon(gossiper.serve_stream, stream, remote, b"")
        binding.close()
        person.settled.set()

    async def _join(self, person: CrowdMember) -> None:
        await person.gossiper.join([Address(host, PORT) for host in SEEDS if host != person.host])
        person.settled.set()

    def crash(self, victims: Iterable[CrowdMember]) -> None:
        """Kill the processes; their machines refuse connections."""
        for victim in victims:
            self._end(victim)
            self.network.crash(victim.host)

    def lose(self, victims: Iterable[CrowdMember]) -> None:
        """Lose the machines; nothing answers."""
        for victim in victims:
            self._end(victim)
            self.network.freeze(victim.host)

    def _end(self, victim: CrowdMember) -> None:
        # A cancellation is as hard as a kill here: see `gossip_nodes.Cluster.crash`.
        victim.here = False
        victim.scope.cancel()
        self.gate.resume(victim.host)

    @contextlib.contextmanager
    def paused(self, people: Iterable[CrowdMember]) -> Iterator[None]:
        """Stop these processes within the block, as SIGSTOP does."""
        stopped = list(people)
        for person in stopped:
            self.gate.stop(person.host)
        try:
            yield
        finally:
            for person in stopped:
                self.gate.resume(person.host)

    def agree_now(self, group: Sequence[CrowdMember]) -> bool:
        """Return whether the view of each of ``group`` consists of the own records of all of ``group``."""
        truth = sum(Summary.of(person.gossiper.me).fingerprint for person in group) % 2**64
        return all(person.gossiper.checksum == truth for person in group)

    async def agree(self, group: Sequence[CrowdMember] | None = None) -> float:
        """Wait until ``group``, by default all present members, agree; return the seconds."""
        began = trio.current_time()
        while not self.agree_now(self.present if group is None else group):  # noqa: ASYNC110 - no event says that all views are equal
            await trio.sleep(CHECK_INTERVAL)
        return trio.current_time() - began

    async def quiet(self) -> None:
        """Wait until all agree and have no updates to send."""
        while not self._no_updates_left():  # noqa: ASYNC110 - as above
            await trio.sleep(1)

    def _no_updates_left(self) -> bool:
        talking = any(person.gossiper.statistics().rumours for person in self.present)
        return not talking and self.agree_now(self.present)


def active_in(person: CrowdMember) -> set[str]:
    """Who is alive or suspected, for all that ``person`` knows."""
    return {member.name for member in person.gossiper.members if member.status.active}


@asynccontextmanager
async def open_crowd(*, profile: Profile | None = None) -> AsyncIterator[Crowd]:
    """Open a simulated network without members; members end with the block."""
    async with open_simulated_network(resolution=RESOLUTION) as network:
        gate = TaskGate(network.core.deliveries)
        with gate.installed():
            async with trio.open_nursery() as nursery:
                yield Crowd(network, gate, nursery, profile or Profile.lan())
                nursery.cancel_scope.cancel()
