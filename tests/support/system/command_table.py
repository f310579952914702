"""All commands of ``swimring``, read from its parser, so that new ones are included."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from swimring.cli.app import app

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cyclopts import App


def _below(group: App, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], App]]:
    for name in group:
        if not name.startswith("-"):
            command = group[name]
            below = list(_below(command, (*path, name)))
            yield from below or [((*path, name), command)]


COMMANDS = {" ".join(path): command for path, command in _below(app, ())}
NEEDED = {
    "run": ["examples/hello.py:app"], "dev": ["examples/hello.py:app"], "lookup": ["k"], "trace": ["k"],
    "call": ["hello", "greet"], "drain": ["a"], "cordon": ["a"], "uncordon": ["a"], "evict": ["a"],
    "schema": ["examples/hello.py:app"], "new": ["hello"], "keys use": ["12345678"], "keys remove": ["12345678"],
    "keys add": ["FILE"], "state list": ["hello"], "state export": ["hello"], "state show": ["hello", "k"],
    "state delete": ["hello", "k"], "state import": [str(Path(__file__).parents[2] / "storage/samples/export-1.jsonl")],
    "state find": ["hello"], "contract write": ["examples/hello.py:app"], "contract check": ["examples/hello.py:app"],
    "state copy": ["old.sqlite", "new.sqlite"], "state restart": ["hello", "k"],
    "config set": ["log-level", "debug"], "config unset": ["log-level"], "state check": ["examples/hello.py:app"],
    "certificate": ["orders"], "state pause": ["hello", "mails", "k"], "state resume": ["hello", "mails", "k"],
    "workflows list": ["orders"], "workflows show": ["orders", "o1"], "workflows retry": ["orders", "o1"],
    "workflows resolve": ["orders", "o1", "1", "--again"], "workflows cancel": ["orders", "o1"],
    "workflows delete": ["orders", "o1"],
}  # fmt: skip
"""The arguments that commands require."""


def options_of(name: str) -> dict[str, str]:
    """Return the visible options of a command with their help texts."""
    found = COMMANDS[name].assemble_argument_collection(parse_docstring=True)
    return {
        argument.name: str(argument.parameter.help or "")
        for argument in found
        if not argument.children and argument.show
    }


ASKING = [name for name in COMMANDS if "--within" in options_of(name)]
"""The commands that connect to a cluster."""
