"""Nodes of two releases serve one recipe while a cluster is rolled: commands and stored values stay what they were."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from swimring.recipes import Cache, KeyValue, Locks, Presence, Registry, Schedule, Sets, SortedSets, Topics, Workflows
from swimring.recipes.key_value import Slot
from swimring.recipes.workflows.pending import Outcome, TryResult

pytestmark = pytest.mark.quick

RECORDED = json.loads(Path(__file__).with_name("recipe_messages.json").read_text())
"""The JSON Schema documents of recipes, as nodes that run know them. Commands and optional fields may be added."""


async def load(key: str) -> str:
    return key


RECIPES = {
    recipe.name: recipe
    for recipe in (
        KeyValue("store", str, replicas=1),
        KeyValue("counters", int, replicas=1),
        Topics("topics", str),
        Presence("presence", str),
        Locks("locks", replicas=1),
        Cache("cache", str, load=load, fresh_for=60),
        Sets("sets", str, replicas=1),
        SortedSets("ranking", str, replicas=1),
        Registry("registry"),
        Schedule("jobs", replicas=1),
    )
}


def messages(schema: dict[str, Any]) -> dict[str, Any]:
    """Return what two nodes have to agree on: the commands by name, and the types that they use."""
    kept = ("pattern", "parameters", "result", "items", "receives", "idempotent", "once")
    handlers: dict[str, Any] = {}
    for one in schema["handlers"]:
        further = f" {sorted(one['pattern'])}" if one["handler"] in handlers else ""  # a second pattern of one command
        handlers[one["handler"] + further] = {name: one[name] for name in kept if name in one}
    return {"handlers": handlers, "$defs": schema.get("$defs", {})}


def removed(old: Any, new: Any, path: str = "") -> list[str]:
    """Return the places at which ``new`` lacks or changes a part of ``old``. Tuples may grow at their end."""
    if isinstance(old, dict) and isinstance(new, dict):
        return [place for name in old for place in removed(old[name], new.get(name), f"{path}/{name}")]
    if path.endswith("/prefixItems"):
        return [] if new[: len(old)] == old else [path]
    if path.endswith("/maxItems"):
        return [] if new >= old else [path]
    return [] if old == new else [path]


@pytest.mark.parametrize("name", RECIPES)
def test_recipes_understand_the_nodes_that_run(name: str) -> None:
    assert removed(RECORDED[name], messages(RECIPES[name].schema())) == []


def test_a_stored_value_opens() -> None:
    stored = bytes.fromhex("a26776657273696f6e076576616c75656178")
    assert KeyValue("store", str, replicas=1).slots.load(stored)[0] == Slot(7, "x")


def test_a_step_is_handed_in_with_only_the_fields_that_the_previous_release_takes() -> None:
    result = TryResult("raised", Outcome(b"\x80", "ValueError").as_worded())
    message = Workflows("flows")._keys.hand_in.message(("step", result))
    assert message["result"]["outcome"] == {"value": b"\x80", "error": "ValueError"}
