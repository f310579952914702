"""The order of probes, the ping timeout, and the evaluation of a probe round.

In each round, a node pings one member to see whether it is alive. If no ack comes, it asks other members, the *relays*,
to ping that member too. If that fails as well, it *accuses* the member, which becomes a suspect. Each further accuser
is a *confirmation*, and shortens the time until the suspect is declared dead.

Members are probed round robin over a shuffled list, which is reshuffled at its end (SWIM section 4.3). Each member is
probed at least once in 2n - 1 rounds, and no two nodes probe in the same order. Suspects that wait for a confirmation
from this node come first.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final
lazy import random

from swimring._internal.value_class import value_class

from .config import Profile
from .membership import Membership

_REMEMBERED_ROUND_TRIPS: Final = 100
_TRUSTED_ROUND_TRIPS: Final = 10


class ProbeOrder:
    """The names to probe, in the order of the current round."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._names: list[str] = []
        self._known: set[str] = set()
        self._next = 0

    def add(self, name: str) -> None:
        """Insert a new member at a random place, so that not all nodes probe it at the same moment."""
        if name not in self._known:
            self._known.add(name)
            position = self._rng.randint(0, len(self._names))
            self._names.insert(position, name)
            self._next += position < self._next

    def keep(self, known: Callable[[str], object]) -> None:
        """Remove the names for which ``known`` returns nothing."""
        done = self._names[: self._next]
        left = self._names[self._next :]
        done = [name for name in done if known(name)]
        self._names = done + [name for name in left if known(name)]
        self._known = set(self._names)
        self._next = len(done)

    def take(self, wanted: Callable[[str], bool]) -> str | None:
        """Return the next name that is ``wanted``, or None if there is none."""
        for _attempt in range(2 * len(self._names)):
            if self._next >= len(self._names):
                self._rng.shuffle(self._names)
                self._next = 0
            name = self._names[self._next]
            self._next += 1
            if wanted(name):
                return name
        return None


def suspects_to_confirm(membership: Membership, profile: Profile) -> list[str]:
    """Return the suspects that this node probes first, because another accuser would shorten their suspicion.

    That task falls to the members whose names follow the suspect's: as many as there are confirmations to collect, and
    one more, since one of them may be the first accuser (Rapid, ATC 2018, assigns observers to each member likewise).
    In the usual order too few members would reach the suspect in time. Besides, a probe during which this node's timers
    were late accuses no member, and in that order the next probe of the suspect would be n rounds away.
    """
    # Walk backwards from this node's name, in the order of names.
    active = (member for member in membership.records.neighbours(-1) if member.status.active)
    before_us = islice(active, profile.suspicion_confirmations + 1)
    suspicions = [suspicion for member in before_us if (suspicion := membership.suspicion(member.name)) is not None]
    return [each.suspect.name for each in suspicions if each.accepts_accuser(membership.me.name)]


class RoundTrips:
    """Recent round-trip times, and the ping timeout that follows from them."""

    def __init__(self, profile: Profile) -> None:
        """Start without measurements, with the whole probe timeout."""
        self._profile = profile
        self._seconds: deque[float] = deque(maxlen=_REMEMBERED_ROUND_TRIPS)

    def add(self, seconds: float) -> None:
        """Add the round-trip time of a direct ack."""
        self._seconds.append(seconds)

    @property
    def ping_timeout(self) -> float:
        """Three times the 99th percentile, within the bounds of the profile; the upper bound below 10 measurements."""
        longest = self._profile.probe_timeout
        if len(self._seconds) < _TRUSTED_ROUND_TRIPS:
            return longest
        ordered = sorted(self._seconds)
        percentile = ordered[math.ceil(0.99 * len(ordered)) - 1]
        return min(longest, max(self._profile.shortest_probe_timeout, 3 * percentile))


@value_class
class ProbeResult:
    """The outcome of a probe round: whether to accuse the target, and the change of the local health score."""

    accuse: bool
    health: int
    """+1 if this node may be the one at fault, -1 if it is evidently well. A higher score lengthens its timeouts."""


def evaluate_probe(*, answered: bool, asked: Iterable[str], nacked: Iterable[str], late: bool) -> ProbeResult:
    """Evaluate a probe round.

    Args:
        answered: whether an ack arrived, directly or through a relay or a stream.
        asked: names of the relays that were asked.
        nacked: names of the relays that did not reach the target either.
        late: whether the timers of this process were late a moment ago. Then it is the slow one, and neither an answer
            nor silence proves anything.
    """
    if late:
        return ProbeResult(accuse=False, health=0)
    if answered:
        return ProbeResult(accuse=False, health=-1)
    # If all relays have reported their failure, this node's network works, and only the target is to blame.
    relays = set(asked)
    return ProbeResult(accuse=True, health=0 if relays and relays <= set(nacked) else 1)
