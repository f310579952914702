"""Draw a ring in the terminal: shares as bars, and the circle as a strip of letters. Pure."""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

from rich.text import Text

from swimring.ring import CIRCLE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from swimring.ring import HashRing

COLOURS: Final = ("cyan", "magenta", "green", "yellow", "blue", "red", "bright_cyan", "bright_magenta")
_LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_BAR: Final = 30


def describe_ring(ring: HashRing, *, service: str) -> dict[str, Any]:
    """Return the ring for JSON. Positions are text, because they have 64 bits."""
    share = ring.share()
    return {
        "service": service,
        "version": ring.version,
        "points": ring.points,
        "nodes": [{"name": name, "weight": weight, "share": share[name]} for name, weight in ring.nodes.items()],
        "arcs": [[str(start), str(end), owner] for start, end, owner in ring.ranges()],
    }


def node_letters(ring: HashRing) -> dict[str, str]:
    """Return a letter for each node, in the order of their names. From the 53rd node on, letters repeat."""
    return {name: _LETTERS[number % len(_LETTERS)] for number, name in enumerate(sorted(ring.nodes))}


def share_rows(ring: HashRing, *, mark: str = "█") -> list[tuple[str, ...]]:
    """Return letter, name, weight, share and a bar of `mark` for each node. The largest share has a full bar."""
    share = ring.share()
    letters = node_letters(ring)
    largest = max(share.values(), default=1.0)
    return [
        (letters[name], name, f"{ring.nodes[name]:g}", f"{share[name]:.1%}", mark * round(_BAR * share[name] / largest))
        for name in sorted(ring.nodes)
    ]


def circle_strip(ring: HashRing, *, width: int) -> str:
    """Return the circle as `width` letters, each of the node that owns the middle of its piece."""
    letters = node_letters(ring)
    owners = (ring.owner_at((2 * cell + 1) * CIRCLE // (2 * width)) for cell in range(width))
    return "".join(" " if owner is None else letters[owner] for owner in owners)


def colour_strip(strip: str, colours: Mapping[str, str]) -> Text:
    """Return a strip whose letters have these colours."""
    text = Text()
    for letter, run in groupby(strip):
        text.append("".join(run), style=colours.get(letter, ""))
    return text
