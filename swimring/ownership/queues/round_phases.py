"""The life cycle of a `Round`: whether it may take a further window, and whether its end is written.

    ROLLING <---> STANDING
       |             |
       '--> LAST <---'          and from each of the three to ENDED

A round begins in `ROLLING`, or in `LAST` if it repeats the window of an earlier attempt or follows repeated crashes.

Invariant: nothing leads back from `LAST` or `ENDED`, so a commit never widens a window that a tick has narrowed.
"""

from enum import StrEnum, auto
from typing import Final, Literal


class Phase(StrEnum):  # the hash of a plain `Enum` costs a call
    """Where a round is in its life."""

    ROLLING = auto()
    """It works, and each commit of its key moves its window on."""
    STANDING = auto()
    """It has lent its slot, and waits for an append. Commits still move its window on."""
    LAST = auto()
    """It takes no further window. Commits store only its cursor."""
    ENDED = auto()
    """Its end is written, or it has nothing left to write. Commits leave its reminder as it is."""


NEXT_PHASE: Final[dict[Phase, dict[Literal["stand", "wake", "expire"], Phase]]] = {
    Phase.ROLLING: {"stand": Phase.STANDING, "expire": Phase.LAST},
    Phase.STANDING: {"wake": Phase.ROLLING, "expire": Phase.LAST},
    Phase.LAST: {"wake": Phase.LAST, "expire": Phase.LAST},
    Phase.ENDED: {"wake": Phase.ENDED, "expire": Phase.ENDED},
}
"""By phase and event; a missing event is illegal. A round *expires* when it is old, slow, or has stood in vain."""
