"""Times that the papers and models predict."""

from __future__ import annotations

import math

from swimring.swim import PROFILES


def first_detection(members: int) -> float:
    """Return the mean time until the first suspicion of a dead member, in probe periods, for asynchronous rounds.

    The first of n - 1 arrivals that are uniform over n - 1 periods, and the round that fails.
    """
    return 1 + (members - 1) / members


def declared_dead(profile: str, members: int) -> float:
    """Return the mean seconds until the first declaration of death, if the suspicion is confirmed in time."""
    constants = PROFILES[profile]
    suspicion = constants.suspicion_alpha * max(1.0, math.log10(members))
    return (first_detection(members) + suspicion) * constants.probe_interval
