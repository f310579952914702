"""The time for which this machine has slept. The clocks of Trio and asyncio leave it out, but other nodes have run."""

import time
from typing import Final

_HAS_CLOCKS: Final = hasattr(time, "clock_gettime")  # Windows lacks it, and its monotonic clock runs during a sleep
_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", 0))
_LEAST: Final = 1.0
"""Seconds from which a difference of the two clocks counts. So the result is constant while the machine is awake."""


def boot_time() -> float:
    """Return seconds since boot, sleep included; the monotonic clock on platforms without a boot clock."""
    return time.clock_gettime(_BOOT_CLOCK) if _HAS_CLOCKS else time.monotonic()


_AT_START: Final = boot_time() - time.monotonic()
_slept = 0.0


def time_slept() -> float:
    """Return the seconds for which the machine has slept since this process started."""
    global _slept  # noqa: PLW0603 - it is a fact about the machine
    measured = boot_time() - time.monotonic() - _AT_START  # a delay between the two reads only makes it smaller
    if measured > _slept + _LEAST:
        _slept = measured
    return _slept
