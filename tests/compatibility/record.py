"""Write `released.json`, what programs could use of each release: `python -m tests.compatibility.record`.

The list has the names of the public modules with their members and parameters, the commands with their options, and the
settings. Each release describes itself, in a process of its own. `test_released_names.py` checks the list.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import inspect
import json
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

LIST = Path(__file__).with_name("released.json")
FIRST_WHOLE = ("swimring", "swimring.client", "swimring.testing", "swimring.errors")
"""The modules of the first release of which each name was public. Later, each export of a public module counts."""
FIRST_PARTS = {
    "swimring.identity": ("Address", "Fence", "NodeId"),
    "swimring.instrument": ("Instrument",),
    "swimring.node": ("Node", "open_node"),
    "swimring.observe": ("JsonFormatter", "Timeline", "Traffic", "Trips", "set_up_logging"),
    "swimring.observe.metrics": ("Metrics",),
    "swimring.observe.tracing": ("Tracing",),
    "swimring.service": (
        "Endpoint", "ItemsCall", "NodeView", "OpenCall", "OwnedKeys", "Request", "Service", "StreamSource",
    ),
    "swimring.swim": ("Member", "Status"),
    "swimring.tracing": ("current_trace",),
}  # fmt: skip
"""The names that the manual of the first release imported from other modules."""
LATER_PARTS = {"swimring.placement": ("RingSnapshot",)}
"""Modules that no released manual names. Only what public functions returned from them counts."""


def describe_modules(modules: dict[str, Any]) -> dict[str, Any]:
    """Describe the given names of each module; for None, all that it exports."""
    found = {}
    for path, names in modules.items():
        module = import_module(path)
        for name in sorted(names or getattr(module, "__all__", None) or defined_in(module)):
            if hasattr(module, name) and not name.startswith("_") and is_ours(getattr(module, name)):
                found[f"{path}:{name}"] = describe(getattr(module, name))
    return found


def defined_in(module: Any) -> list[str]:
    """Return the classes, functions and annotated constants of a module without `__all__`, as the reference does."""
    body = ast.parse(inspect.getsource(module)).body
    return [getattr(one, "name", None) or getattr(getattr(one, "target", None), "id", "_") for one in body]


def is_ours(value: object) -> bool:
    """Tell names of swimring from what its modules import."""
    return str(getattr(value, "__module__", "swimring")).startswith("swimring") and not inspect.ismodule(value)


def describe(value: object) -> Any:
    """Describe a class by its members and parameters, a function by its parameters, and anything else as a value."""
    if isinstance(value, type):
        members = {
            name: describe_member(member)
            for name, member in inspect.getmembers_static(value)
            if not name.startswith("_") and any(name in vars(base) for base in value.__mro__ if is_ours(base))
        }
        # From Python 3.12 on, the signature of an enum shows fewer parameters than a call of it takes.
        constructor = value.__call__ if isinstance(value, enum.EnumType) else value
        return {"class": members, "parameters": parameters(constructor)}
    return describe_member(value)


def describe_member(member: object) -> Any:
    """Describe a function by its parameters; None stands for an attribute."""
    function: Any = getattr(member, "__func__", member)
    return parameters(function) if inspect.isroutine(inspect.unwrap(function)) else None


def parameters(function: Any) -> dict[str, str] | None:
    """List parameters as ``name: kind``, with ``=`` behind the kind of those that have a default."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    former = getattr(function.__init__ if isinstance(function, type) else function, "former_arguments", {})
    return {old: f"now {now}" for old, now in former.items()} | {
        each.name: each.kind.name + "=" * (each.default is not each.empty)
        for each in found
        if each.name != "self" and not each.name.startswith("_")
    }


def describe_commands() -> dict[str, list[str]]:
    """List the options of each command."""
    for place in ("swimring.admin.cli.commands", "swimring.admin.cli.app", "swimring.cli.app"):  # the oldest first
        with suppress(ModuleNotFoundError, AttributeError):
            app = import_module(place).app
            break
    found = {}
    pending = [("", app)]
    while pending:
        path, command = pending.pop()
        pending += [(f"{path} {name}".strip(), command[name]) for name in command if not name.startswith("-")]
        if command.default_command is not None:
            arguments = command.assemble_argument_collection()
            found[path] = sorted({name for argument in arguments for name in argument.names})
    return dict(sorted(found.items()))


def describe_settings() -> list[str]:
    """List the settings that `open_node` takes by name."""
    return sorted(field.name for field in dataclasses.fields(import_module("swimring.node.settings").Settings))


def describe_release(modules: dict[str, Any]) -> dict[str, Any]:
    """Describe the swimring that this process imports."""
    entries = describe_modules({path: names for path, names in modules.items() if find_spec(path)})
    entries |= {f"command:{name}": options for name, options in describe_commands().items()}
    return entries | {"open_node": describe_settings()}


def main() -> None:
    """Write a line for each name, with each of its distinct descriptions, the oldest first."""
    from tests.compatibility.conftest import RELEASES, extract
    from tests.support.releases.public_api import public_names

    entries: dict[str, list[Any]] = {}
    for commit in RELEASES:
        first = dict.fromkeys(FIRST_WHOLE) | FIRST_PARTS
        modules = json.dumps(first if commit == RELEASES[0] else dict.fromkeys(public_names()) | LATER_PARTS)
        with tempfile.TemporaryDirectory() as folder:
            environment = {**os.environ, "PYTHONPATH": str(extract(commit, Path(folder), "swimring"))}
            printed = subprocess.check_output([sys.executable, __file__, modules], env=environment)
        for name, found in json.loads(printed).items():
            if found not in entries.setdefault(name, []):
                entries[name].append(found)
    lines = (f"{json.dumps(name)}: {json.dumps(found)}" for name, found in sorted(entries.items()))
    LIST.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    if sys.argv[1:]:
        json.dump(describe_release(json.loads(sys.argv[1])), sys.stdout)
    else:
        main()
