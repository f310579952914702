"""A bad day of a crowd: members join and die, and the network splits and heals."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import trio

from swimring.testing import dice
from tests.support.membership.gossip_crowd import Crowd, open_crowd

if TYPE_CHECKING:
    from collections.abc import Callable

ARRIVALS = 5
"""Virtual seconds within which all members start."""


class Hours(NamedTuple):
    """The times of the other events in virtual seconds."""

    deaths: float = 30
    split: float = 60
    healed: float = 90
    end: float = 150


SHORT = Hours(deaths=7, split=24, healed=42, end=52)
"""The same events as close together as possible: all members know of a death after 15 s."""

WHOLE_DAY = Hours()


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """The results of a run, which follow from the seed.

    Attributes:
        joined_after: seconds from the last arrival until all views were equal.
        deaths_known_after: seconds from the deaths until all views were equal.
        healed_after: seconds from the end of the partition until all views were equal.
        deliveries: packets that the network delivered.
        digest: the hash of all deliveries; equal digests mean equal runs.
        datagrams: the number of datagrams sent.
        datagram_bytes: the bytes in these.
        stream_bytes: the bytes sent over connections.
        opinions: the number of changes of status over all members.
    """

    joined_after: float
    deaths_known_after: float
    healed_after: float
    deliveries: int
    digest: str
    datagrams: int
    datagram_bytes: int
    stream_bytes: int
    opinions: int


async def bad_day(nodes: int, tell: Callable[[str], None] = lambda _text: None, *, hours: Hours = WHOLE_DAY) -> Account:
    """Simulate 150 s: all join, a tenth dies at 30, a partition lasts from 60 to 90, and in the end all agree.

    Half of those that die are killed, so that their machines refuse connections; the others lose their machines.
    """
    async with open_crowd() as crowd:
        await crowd.gather(nodes, within=ARRIVALS)
        last = trio.current_time()
        joined = await crowd.agree()
        tell(f"all joined {joined:.1f} s after the last had arrived, at {last:.1f}")
        await trio.sleep_until(hours.deaths)
        victims = dice("victims", crowd.network.seed).sample(crowd.present[3:], nodes // 10)
        crowd.crash(victims[::2])
        crowd.lose(victims[1::2])
        known = await crowd.agree()
        tell(f"all knew of the deaths after {known:.1f} s")
        assert trio.current_time() < hours.split, "too late: there would be no partition, or a shorter one"
        await trio.sleep_until(hours.split)
        left, right = crowd.present[::2], crowd.present[1::2]
        with crowd.network.partition([p.host for p in left], [p.host for p in right]):
            await trio.sleep_until(hours.healed)
        tell("the partition is over")
        healed = await crowd.agree()
        tell(f"all agreed after {healed:.1f} s")
        await trio.sleep_until(hours.end)
        assert not crowd.watch.failed
        assert crowd.agree_now(crowd.present)
        return _account(crowd, joined, known, healed)


def _account(crowd: Crowd, joined: float, known: float, healed: float) -> Account:
    hosts = [crowd.network.statistics(person.host) for person in crowd.people.values()]
    return Account(
        joined_after=joined,
        deaths_known_after=known,
        healed_after=healed,
        deliveries=crowd.network.trace.count,
        digest=crowd.network.trace.digest,
        datagrams=sum(host.datagrams_sent for host in hosts),
        datagram_bytes=sum(host.datagram_bytes_sent for host in hosts),
        stream_bytes=sum(host.stream_bytes_sent for host in hosts),
        opinions=sum(crowd.watch.changes.values()),
    )
