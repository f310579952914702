"""``swimring ring``: draws the hash ring of a service in the terminal, to show how evenly its keys are spread.

Each node gets a letter. A table has the share of each as a bar. Below it the circle is unrolled into one line, in which
each character is the letter of the node that owns that part.
"""

from collections.abc import Mapping
from itertools import groupby
from typing import Any, Final

from rich.console import Console
from rich.text import Text

from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.cli.common.completers import ServiceOption
from swimring.cli.common.output import (
    encodes_all,
    print_json,
    print_table,
)
from swimring.errors import NoSuchHandler
lazy from swimring.calls import describe_not_offered
lazy from swimring.cli.common.client import check_service_named, run_with_client
lazy from swimring.client import Mesh
lazy from swimring.ring import CIRCLE, HashRing

_PIPED_WIDTH: Final = 78

COLOURS: Final = ("cyan", "magenta", "green", "yellow", "blue", "red", "bright_cyan", "bright_magenta")
_LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_BAR: Final = 30


def ring(service: ServiceOption = None, /, *, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False) -> None:
    """Draw the ring of `service`."""

    async def show(mesh: Mesh) -> None:
        check_service_named(mesh, service, before_name="swimring ring")
        hash_ring = mesh.ring(service)
        if service is not None and service not in mesh.services:
            raise NoSuchHandler(describe_not_offered(service, mesh.services, mesh.cluster))
        name = service or (mesh.services[0] if mesh.services else "")
        if as_json:
            print_json(describe_ring(hash_ring, service=name))
            return
        console = Console()
        rows = share_rows(hash_ring, mark="█" if encodes_all() else "#")
        print_table(("", "node", "weight", "share", ""), rows, title=f"{name}, ring {hash_ring.version}")
        letters = node_letters(hash_ring).values()
        colours = {letter: COLOURS[number % len(COLOURS)] for number, letter in enumerate(letters)}
        if len(hash_ring):
            strip = circle_strip(hash_ring, width=console.width if console.is_terminal else _PIPED_WIDTH)
            console.print(colour_strip(strip, colours), soft_wrap=True)

    run_with_client(show, client, service=service)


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
