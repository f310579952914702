"""A simulated machine: its clocks are virtual, and its random numbers and entropy are seeded."""

import random
from typing import Final

import trio

from swimring.net import Host

MEMORY: Final = 64 * 1024 * 1024
"""The memory that a simulated process reports, in bytes."""
EPOCH_MS: Final = 1_750_000_000_000
"""The wall-clock time at virtual time zero, in milliseconds since 1970."""


def dice(*purpose: object) -> random.Random:
    """Return a random number generator that is seeded by ``purpose`` alone, which includes the seed of the run."""
    return random.Random(" ".join(map(str, purpose)))  # noqa: S311 - it has to repeat


class Clock:
    """The wall clock and the boot clock of one machine, with adjustable errors."""

    def __init__(self, *, skew: float = 0.0, drift: float = 0.0) -> None:
        """Set the wall clock ``skew`` seconds ahead, and let the boot clock gain ``drift`` seconds a second."""
        self.skew = skew
        self._drift = drift
        self._changed_at = 0.0
        self._boot_time_then = 0.0

    @property
    def drift(self) -> float:
        """Seconds that the boot clock gains in each second. A change does not make the clock jump."""
        return self._drift

    @drift.setter
    def drift(self, drift: float) -> None:
        self._boot_time_then = self.boot_time()
        self._changed_at = trio.current_time()
        self._drift = drift

    def wall_ms(self) -> int:
        """Return milliseconds since 1970 by this clock."""
        return EPOCH_MS + int((trio.current_time() + self.skew) * 1000)

    def wall_time(self) -> float:
        """Return seconds since 1970 by this clock."""
        return EPOCH_MS / 1000 + trio.current_time() + self.skew

    def boot_time(self) -> float:
        """Return seconds by the oscillator of this machine."""
        return self._boot_time_then + (trio.current_time() - self._changed_at) * (1 + self._drift)


class SimulatedHost(Host):
    """A host that depends on its seed and Trio's clock only: equal arguments give equal behaviour."""

    is_simulated = True

    def __init__(self, name: str, *, seed: int, life: int = 1, skew: float = 0.0, drift: float = 0.0) -> None:
        """Seed the random numbers from ``name``, ``seed`` and ``life``.

        Args:
            name: the name of the host.
            seed: the seed of the simulation.
            life: the number of the life of that host; a restarted process draws other numbers.
            skew: seconds by which the wall clock is ahead.
            drift: seconds that the boot clock gains in each second.
        """
        self.name = name
        self.rng = dice("host", seed, name, life)
        self._entropy = dice("entropy", seed, name, life)
        self.system_rng = dice("system", seed, name, life)
        """The source of `os.urandom`. It is separate, so that the draws of a library do not shift those of the node."""
        self.clock = Clock(skew=skew, drift=drift)

    def __repr__(self) -> str:
        return f"<SimulatedHost {self.name}>"

    def wall_ms(self) -> int:
        """Return milliseconds since 1970 by the clock of this host."""
        return self.clock.wall_ms()

    def boot_time(self) -> float:
        """Return seconds by the oscillator of this host."""
        return self.clock.boot_time()

    def entropy(self, size: int) -> bytes:
        """Return pseudo-random bytes that repeat with the seed."""
        return self._entropy.randbytes(size)

    def memory(self) -> tuple[int, int]:
        """Return the memory of a small process: that of this process is shared by all simulated nodes."""
        return MEMORY, MEMORY
