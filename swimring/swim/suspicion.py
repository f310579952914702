"""How long a suspect has to refute before it is declared dead (Lifeguard, LHA-Suspicion; arXiv 1707.00788, IV-B).

The time falls with each independent accuser: from the longest without any confirmation to the shortest with all
expected ones. The first accuser does not count as a confirmation. The timers are in swimring.gossip.suspicion_timers.
"""

import math
from typing import Final

from swimring.identity import NodeId

from .config import Profile


def shortest_suspicion(profile: Profile, members: int) -> float:
    """Return the shortest suspicion in a cluster of ``members``: alpha * max(1, log10 n) * probe interval."""
    scale = max(1.0, math.floor(math.log10(max(1, members)) * 1000) / 1000)
    return profile.suspicion_alpha * scale * profile.probe_interval


def expected_confirmations(profile: Profile, members: int) -> int:
    """Return how many members can confirm: all but the suspect and the first accuser; none in a cluster of up to 3."""
    return 0 if members <= 3 else min(profile.suspicion_confirmations, members - 2)


def suspicion_duration(confirmations: int, expected: int, shortest: float, longest: float) -> float:
    """Return the length of a suspicion with ``confirmations`` out of ``expected``: it falls with their logarithm."""
    if expected < 1:
        return shortest
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return max(shortest, math.floor((longest - (longest - shortest) * share) * 1000) / 1000)


class SuspicionTimeout:
    """The lengths of suspicions in a cluster of ``members``, computed once for all of them.

    Attributes:
        members: number of active members.
        waits: length in seconds without a confirmation, with one, and so on, up to the expected number.
    """

    __slots__ = ("members", "waits")

    def __init__(self, profile: Profile, members: int) -> None:
        """Compute the lengths from the constants of ``profile``."""
        shortest = shortest_suspicion(profile, members)
        expected = expected_confirmations(profile, members)
        longest = profile.suspicion_beta * shortest
        self.members: Final = members
        self.waits: Final = tuple(
            [suspicion_duration(count, expected, shortest, longest) for count in range(expected + 1)]
        )


class Suspicion:
    """The accusation of one incarnation of a member, with all its accusers."""

    __slots__ = ("_accusers", "_waits", "first_accuser", "started", "suspect")

    def __init__(self, *, suspect: NodeId, accuser: str, now: float, durations: SuspicionTimeout) -> None:
        """Start at ``now``. ``accuser`` is the name of the first accuser, which never counts as a confirmation."""
        self.suspect = suspect
        self.started = now
        self.first_accuser = accuser
        self._accusers: tuple[str, ...] = (accuser,)  # short: accusers beyond the expected number are not added
        self._waits = durations.waits

    @property
    def accusers(self) -> frozenset[str]:
        """The names of all accusers, the first one included."""
        return frozenset(self._accusers)

    @property
    def confirmations(self) -> int:
        """The number of accusers after the first one."""
        return len(self._accusers) - 1

    @property
    def deadline(self) -> float:
        """When the suspect is declared dead unless it refutes. Each confirmation brings it nearer."""
        return self.started + self._waits[self.confirmations]

    def stop_expecting(self) -> bool:
        """Count the present confirmations as all that can come. Return whether that shortens the suspicion."""
        waits = self._waits
        self._waits = (*self._waits[: self.confirmations], self._waits[-1])
        return len(self._waits) < len(waits)

    def had_time_to_refute(self, now: float) -> bool:
        """Return whether half of the shortest length has passed: enough for a living suspect to refute."""
        return now - self.started >= self._waits[-1] / 2

    def accepts_accuser(self, accuser: str) -> bool:
        """Return whether an accusation by ``accuser`` would be a new confirmation that still shortens the suspicion."""
        return len(self._accusers) < len(self._waits) and accuser not in self._accusers

    def confirm(self, accuser: str) -> bool:
        """Add an accuser. Return whether it was a new confirmation."""
        if not self.accepts_accuser(accuser):
            return False
        self._accusers += (accuser,)
        return True

    def __repr__(self) -> str:
        return f"<Suspicion of {self.suspect} by {', '.join(sorted(self._accusers))} until {self.deadline:.3f}>"
