"""The limiters of swimring's own threads.

Trio's default limiter belongs to the program, whose handlers may fill it for minutes. Meanwhile the node must still
reach its database and read its files. So each purpose has a limiter of its own, and none waits for another.
"""

from __future__ import annotations

from typing import Final, Literal

import trio

THREADS: Final = 40
"""The threads of one purpose. Further work waits. A thread whose caller has left counts until it ends."""

_Purpose = Literal["files", "keyring", "storage connections", "storage clean-up"]
_limiters: Final = trio.lowlevel.RunVar[dict[tuple[object, _Purpose], trio.CapacityLimiter]]("swimring_own_threads")


def threads_for(purpose: _Purpose) -> trio.CapacityLimiter:
    """Return the limiter that this process has for ``purpose``."""
    limiters = _limiters.get({})
    _limiters.set(limiters)
    # The processes of a simulation share a run, and a killed one returns no token. Each has its own default limiter.
    process = trio.to_thread.current_default_thread_limiter()
    if (process, purpose) not in limiters:
        limiters[process, purpose] = trio.CapacityLimiter(THREADS)
    return limiters[process, purpose]
