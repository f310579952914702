"""The memory and the lifetime of the states that one `own_keys` declares."""

from __future__ import annotations

import math
from typing import Final

LEAST_GRACE: Final = 10.0


class KeyLimits:
    """Limits of the states of some keys. Each declaration has its own object, which also identifies its states.

    Each copy has an age: the time since the last use of its key, as far as its node has seen. The owner reports uses to
    the other nodes with a delay, so their copies seem older than they are. With F for `forget_after` and s for `grace`:

    - The owner closes a key at the age F.
    - A node that claims a key ignores copies from the age F + s on.
    - A node drops a copy at the age F + 2 s. Until then the copy prevents that an older one takes its place.
    """

    __slots__ = ("drop_after", "evict", "exist", "forget_after", "grace", "ignore_after", "memory", "name")

    def __init__(
        self, name: str, *, memory: int | None = None, evict: bool = False, forget_after: float = math.inf
    ) -> None:
        """Create the limits of one declaration; the defaults are none.

        Args:
            name: names the declaration in statistics.
            memory: bytes of all copies on one node; None if only the node has a bound.
            evict: whether unused keys are dropped to free capacity for others.
            forget_after: seconds after its last use for which a key exists.
        """
        self.name: Final = name
        self.memory: Final = memory
        self.evict: Final = evict
        self.forget_after: Final = forget_after
        self.exist: Final = memory is not None or forget_after != math.inf
        """Whether there are any limits."""
        self.grace: Final = max(forget_after / 8, LEAST_GRACE)
        """Seconds after `forget_after` in which the end of a key may be noticed."""
        self.ignore_after: Final = forget_after + self.grace
        """Seconds since its last use after which a copy counts as missing."""
        self.drop_after: Final = forget_after + 2 * self.grace
        """Seconds since its last use after which a copy is dropped."""
