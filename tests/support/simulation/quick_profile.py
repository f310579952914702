"""A profile for simulations that let one node fail after the other: deaths are found, and partitions heal, in seconds.

Most of the time of such a simulation is spent on probes while it waits for these.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from swimring.swim import Profile

QUICK: Final = replace(
    Profile.lan(), name="quick", probe_interval=2.0, suspicion_alpha=2.0, suspicion_beta=1.5, heal_interval=12.0
)
"""The shortest suspicion lasts as long as in the profile ``lan``, so pauses of a process have the same effect."""
