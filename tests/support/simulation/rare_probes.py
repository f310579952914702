"""A profile for simulations that wait for minutes, and in which no node falls silent.

Probes and the measurement of the loop's lag are most of what an idle node costs. A drain is announced and a crash
resets connections, so both are still noticed soon. For pauses and partitions, use `quick_profile.QUICK`.
"""

from dataclasses import replace

from swimring.swim import Profile

RARE_PROBES = replace(Profile.lan(), name="rare probes", probe_interval=5.0)
