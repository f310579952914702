"""Interfaces to the machine under a node: clocks, random numbers, files.

Handlers that use them instead of the standard library run unchanged under `swimring.testing`, where the clocks are
virtual, the random numbers are seeded and the disk is simulated.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol
lazy import random


class Machine(Protocol):
    """The clocks and the random numbers of the machine that a node runs on."""

    @property
    def rng(self) -> random.Random:
        """Random numbers for staggering, shuffling and jitter; never for secrets."""
        ...

    @property
    def is_simulated(self) -> bool:
        """Whether this is a machine of `swimring.testing`, where a service can afford further checks."""
        ...

    def wall_ms(self) -> int:
        """Return milliseconds since 1970 by the wall clock. It differs between machines and may be set back."""
        ...

    def boot_time(self) -> float:
        """Return seconds since an arbitrary moment, by a clock that runs on while the machine sleeps."""
        ...

    def entropy(self, size: int, /) -> bytes:
        """Return ``size`` unpredictable bytes, for secrets and identifiers."""
        ...


class Store(Protocol):
    """The files of one node, up to 64 MiB each. The disk bounds their number.

    Operations run one after the other, in the order of their calls. An operation that has begun is finished even if it
    is cancelled; one that raises has changed nothing. A name has 1 to 100 letters, digits, dots, dashes and underscores
    and begins with a letter or digit. Names that begin with ``swimring`` are reserved for the node.

    Raises:
        ConfigError: this cannot be a name.
        StoreFull: the disk is full, or the file would be too large.
        StoreError: the disk cannot be read or written.
    """

    async def read(self, name: str, /) -> bytes | None:
        """Return the content of the file, or None if there is none."""
        ...

    async def write(self, name: str, content: bytes, /) -> None:
        """Replace the content of the file. When this returns, the new content is on the disk.

        The replacement is atomic: after a crash of the machine the file has the old content or the new one.
        """
        ...

    async def append(self, name: str, content: bytes, /) -> None:
        """Append to the file. Before `sync`, a crash can lose the content or a part of it."""
        ...

    async def sync(self, name: str, /) -> None:
        """Wait until the whole file is on the disk."""
        ...

    async def delete(self, name: str, /) -> None:
        """Remove the file, if it exists."""
        ...

    async def names(self) -> tuple[str, ...]:
        """Return the names of all files, sorted."""
        ...


class Turn(Protocol):
    """A lock, as the search for deadlocks sees it, for work that a recipe runs once for all calls of a key.

    Each held lock has a number, its *turn*. A call carries the turns that cannot end before it does.
    """

    @property
    def current_turn(self) -> int:
        """The number that the calls of the work have to carry: see `EventLoop.hold_turns`."""
        ...

    async def wait(self, held: tuple[int, ...], wait_for_work: Callable[[], Awaitable[object]], /) -> None:
        """Wait for the end of the work, in a call that holds the turns ``held``.

        Raises:
            InvalidRequest: the work waits for one of these turns.
        """
        ...
