"""Describe what programs can use of swimring, as JSON: `python -m tests.compatibility.record > released.json`.

The description holds names and parameters of the public modules, commands with their options, settings, built-in
messages and metrics. `test_released_names.py` compares the description of the release with the code.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
from importlib import import_module
from typing import Any

from swimring.cli.app import app
from swimring.node.settings import Settings

WHOLE = ("swimring", "swimring.client", "swimring.testing", "swimring.errors")
"""Modules of which each public name is described."""
PARTS = {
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
"""Names that the documentation imports from other modules."""


def describe_modules() -> dict[str, Any]:
    """Describe the public names of each public module."""
    names = {module: import_module(module) for module in (*WHOLE, *PARTS)}
    return {
        module: {
            name: describe(getattr(found, name))
            for name in sorted(PARTS.get(module) or getattr(found, "__all__", None) or vars(found))
            if hasattr(found, name) and not name.startswith("_") and is_ours(getattr(found, name))
        }
        for module, found in names.items()
    }


def is_ours(value: object) -> bool:
    """Tell names of swimring from what its modules import."""
    return str(getattr(value, "__module__", "swimring")).startswith("swimring") and not inspect.ismodule(value)


def describe(value: object) -> Any:
    """Describe a class by its members and parameters, a function by its parameters, and anything else as a value."""
    if isinstance(value, type):
        members = {
            name: describe_member(member)
            for name, member in inspect.getmembers_static(value)
            if not name.startswith("_") and not hasattr(object, name) and not hasattr(BaseException, name)
        }
        return {"class": members, "parameters": parameters(value)}
    return describe_member(value)


def describe_member(member: object) -> Any:
    """Describe a function by its parameters; None stands for an attribute."""
    function = inspect.unwrap(getattr(member, "__func__", member))  # type: ignore[arg-type]
    return parameters(function) if inspect.isroutine(function) else None


def parameters(function: Any) -> dict[str, str] | None:
    """List parameters as ``name: kind``, with ``=`` behind the kind of those that have a default."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return {
        each.name: each.kind.name + "=" * (each.default is not each.empty)
        for each in found
        if each.name != "self" and not each.name.startswith("_")
    }


def describe_commands() -> dict[str, list[str]]:
    """List the options of each command."""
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
    return sorted(field.name for field in dataclasses.fields(Settings))


def main() -> None:
    """Print a line for each name, so that a change of one is a change of a line."""
    entries = {
        f"{module}:{name}": found for module, names in describe_modules().items() for name, found in names.items()
    }
    entries |= {f"command:{name}": options for name, options in describe_commands().items()}
    entries["open_node"] = describe_settings()
    print("{\n" + ",\n".join(f"{json.dumps(name)}: {json.dumps(found)}" for name, found in entries.items()) + "\n}")  # noqa: T201


if __name__ == "__main__":
    main()
