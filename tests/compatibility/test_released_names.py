"""Programs, scripts and settings written for an earlier release find each name, argument and option they use.

Public is what the API reference lists, with each member that has no underscore. Every other name that a released
package has exported stays too. A class outside the reference may gain members, which promise nothing.
"""

from __future__ import annotations

import ast
import functools
import importlib
import json
import re
from pathlib import Path
from typing import Any

import pytest

from swimring import Address, Instrument
from swimring.discovery import StaticSeeds
from swimring.instrument import Instruments
from swimring.net import SocketNetwork
from tests.support.releases.public_api import breaking_changes, load, public_names

from .conftest import RELEASES, extract
from .record import LIST, describe, describe_commands, describe_modules, describe_settings

ROOT = Path(__file__).parents[2]
RELEASED: dict[str, Any] = json.loads(LIST.read_text())
"""For each name, how the releases have described it: see `record.py`."""

NOT_CONSTRUCTED = {"Own", "Mesh"}
"""Classes whose constructor is not part of the interface: `Node.own` and `connect` open them."""

POSITIONAL = {"POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD"}


def broken_arguments(old: dict[str, str] | None, new: dict[str, str] | None) -> list[str]:
    """List the calls that worked with the parameters ``old`` and fail with ``new``."""
    if old is None or new is None:
        return []
    renamed = {name: kind.removeprefix("now ") for name, kind in new.items() if kind.startswith("now ")}
    lost = [f"{name} is not taken" for name, kind in old.items() if kind.startswith("now ") and name not in new]
    old = {renamed.get(name, name): kind for name, kind in old.items() if not kind.startswith("now ")}
    takes_any_name = any(kind.startswith("VAR_KEYWORD") for kind in new.values())
    takes_any_position = any(kind.startswith("VAR_POSITIONAL") for kind in new.values())
    broken = [
        f"{name} is required" for name, kind in new.items() if name not in old and kind in {*POSITIONAL, "KEYWORD_ONLY"}
    ]
    for name, kind in old.items():
        has_default, by_position = kind.endswith("="), kind.rstrip("=") in POSITIONAL
        by_name = kind.rstrip("=") in {"POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY"}
        now = new.get(name, "")
        if by_name and now.rstrip("=") not in {"POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY"} and not takes_any_name:
            broken.append(f"{name} is not taken by name")
        if has_default and now and not now.endswith("="):
            broken.append(f"{name} has lost its default")
        if by_position and not takes_any_position:
            place = [each for each, kind in old.items() if kind.rstrip("=") in POSITIONAL].index(name)
            places = [each for each, kind in new.items() if kind.rstrip("=") in POSITIONAL]
            if place >= len(places) or (by_name and places[place] != name):
                broken.append(f"{name} is not taken at its position")
    return broken + lost


def broken_name(old: Any, new: Any, *, constructed: bool = True) -> list[str]:
    """List what worked with a class or function as it was and fails with it as it is."""
    if not isinstance(old, dict) or "class" not in old:
        return broken_arguments(old, new) if isinstance(new, dict) and "class" not in new else []
    broken = broken_arguments(old["parameters"], new["parameters"]) if constructed else []
    for name, member in old["class"].items():
        if name not in new["class"]:
            broken.append(f"{name} is gone")
        else:
            broken += [f"{name}: {each}" for each in broken_arguments(member, new["class"][name])]
    return broken


def broken_entry(entry: str) -> list[str]:
    module, _, name = entry.partition(":")
    if (found := getattr(importlib.import_module(module), name, None)) is None:
        return ["it is gone"]
    constructed = name not in NOT_CONSTRUCTED
    return sorted(
        {one for old in RELEASED[entry] for one in broken_name(old, describe(found), constructed=constructed)}
    )


def test_each_released_name_has_its_members_and_takes_what_it_took() -> None:
    entries = [entry for entry in RELEASED if entry.startswith("swimring")]
    assert {"swimring:upgrade", "swimring.mux:Session", "swimring.recipes:Workflows"} <= set(entries)
    assert [f"{entry}: {one}" for entry in entries for one in broken_entry(entry)] == []


def exports_of(file: Path) -> list[str]:
    listed = re.search(r"(?ms)^__all__[^=]*= (\[.*?\])", file.read_text())
    return ast.literal_eval(listed[1]) if listed else []


def test_each_package_keeps_the_names_that_it_exported_in_the_last_release(tmp_path: Path) -> None:
    exported = []
    for file in extract(RELEASES[-1], tmp_path, "swimring").rglob("__init__.py"):
        package = ".".join(file.parent.relative_to(tmp_path).parts)
        exported += [(package, name) for name in exports_of(file)]
    assert ("swimring.rpc", "Pool") in exported
    assert [(package, name) for package, name in exported if not hasattr(importlib.import_module(package), name)] == []


def test_each_released_command_takes_the_options_it_took() -> None:
    commands = {f"command:{name}": options for name, options in describe_commands().items()}
    released = {entry: {name for one in RELEASED[entry] for name in one} for entry in RELEASED if "command:" in entry}
    assert "command:workflows cancel" in released
    assert released.keys() - commands.keys() == set()
    assert {entry: gone for entry, options in released.items() if (gone := options - set(commands[entry]))} == {}


@pytest.mark.quick
def test_open_node_takes_the_settings_it_took() -> None:
    assert {name for one in RELEASED["open_node"] for name in one} - set(describe_settings()) == set()


def unexplained(entries: dict[str, Any], manual: str) -> list[str]:
    """List the names and members that no release had, and that are no word of ``manual``."""
    words, found = set(re.findall(r"\w+", manual)), []
    for entry, description in entries.items():
        name, released = entry.partition(":")[2], RELEASED.get(entry, [])
        had = {member for old in released for member in members_of(old)}
        found += [entry] * (not released and name not in words)
        found += [f"{entry}.{member}" for member in sorted(members_of(description) - had - words)]
    return found


def members_of(description: Any) -> set[str]:
    return set(description["class"]) if isinstance(description, dict) and "class" in description else set()


def test_each_new_public_name_and_member_appears_in_a_page_of_the_manual() -> None:
    """A name is promised for good, so it has to be meant for users. A generated entry does not count."""
    pages = [page for page in (ROOT / "docs").rglob("*.md") if not {"contributing", "_build"} & set(page.parts)]
    entries = describe_modules(public_names())
    assert unexplained(entries, "".join(page.read_text() for page in pages)) == []


@pytest.mark.quick
def test_a_name_or_member_that_the_manual_lacks_is_found() -> None:
    entries = {
        "swimring:New": {"class": {"shown": None, "kept": None}},
        "swimring:Node": {"class": {"call": {}, "odd": {}}},
    }
    assert unexplained(entries, "`shown`") == ["swimring:New", "swimring:New.kept", "swimring:Node.odd"]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("old", "new", "broken"),
    [
        ({"a": "POSITIONAL_OR_KEYWORD"}, {"a": "POSITIONAL_OR_KEYWORD", "b": "KEYWORD_ONLY="}, []),
        ({"a": "POSITIONAL_OR_KEYWORD"}, {"b": "POSITIONAL_OR_KEYWORD"}, ["b is required", "a is not taken by name"]),
        ({"a": "KEYWORD_ONLY="}, {"a": "KEYWORD_ONLY"}, ["a has lost its default"]),
        ({"a": "KEYWORD_ONLY="}, {"rest": "VAR_KEYWORD"}, []),
        ({"a": "KEYWORD_ONLY"}, {"a": "now b", "b": "KEYWORD_ONLY"}, []),
        ({"a": "now b", "b": "KEYWORD_ONLY"}, {"b": "KEYWORD_ONLY"}, ["a is not taken"]),
        ({"a": "POSITIONAL_ONLY"}, {"b": "POSITIONAL_ONLY="}, []),
        ({"a": "POSITIONAL_OR_KEYWORD="}, {"a": "KEYWORD_ONLY="}, ["a is not taken at its position"]),
    ],
)
def test_a_call_that_would_fail_is_found(old: dict[str, str], new: dict[str, str], broken: list[str]) -> None:
    found = broken_arguments(old, new)
    assert all(any(each in one for one in found) for each in broken)
    assert bool(found) == bool(broken)


PLACED = (
    "service.service.Service.own_keys",
    "recipes._shared.typed_store.TypedStore.__init__",
    "recipes.locks.Locks.__init__",
    "recipes.schedule.Schedule.__init__",
)
SAME_MEANING = {
    **{
        f"swimring.{function}({option}): Parameter default was changed": "as before, if the other one is given"
        for function in PLACED
        for option in ("durable", "replicas")
    },
    "swimring.service.service.Service.own_keys(budget): Parameter default was changed": "None is 1 s, as before",
    "swimring.asgi.node.lifespan(workers): Parameter default was changed": "None is 1, unless settings are read",
    "swimring.testing.clusters.real_lifetime.open_real_cluster(name): Parameter default was changed": (
        'None is "real" without `faults`, which no release had'
    ),
}
"""Changes after which each call works as before, although griffe cannot tell; each with its reason."""


@functools.cache
def today() -> Any:
    return load(ROOT)


@pytest.mark.xdist_group("public_api")
def test_the_public_api_has_all_that_a_release_had(each_release: Path) -> None:
    broken = [one for one in breaking_changes(load(each_release), today(), public_names()) if one not in SAME_MEANING]
    assert not broken, "keep the old name as an alias, and the old argument and default:\n" + "\n".join(broken)


@pytest.mark.quick
def test_what_the_reference_calls_public_exists() -> None:
    public = public_names()
    assert {"swimring", "swimring.client", "swimring.recipes"} <= public.keys()
    for module, names in public.items():
        assert (names or set()) <= set(importlib.import_module(module).__dict__.get("__all__", ())), module


@pytest.mark.parametrize(
    ("old", "new", "broken"),
    [
        ("def f(): ...", "", "f: Public object was removed"),
        ("def f(a): ...", "def f(b): ...", "f(a): Parameter was removed"),
        ("def f(a): ...", "def f(*, a): ...", "f(a): Parameter kind was changed"),
        ("def f(a=1): ...", "A = 2\ndef f(a=A): ...", "f(a): Parameter default was changed"),
        ("def f(a): ...", "def g(): ...\nf = g", "g(a): Parameter was removed"),
        ("class C:\n def f(self): ...", "class C: ...", "C.f: Public object was removed"),
        ("class C:\n def f(a): ...", "class B:\n def f(): ...\nclass C(B): ...", "B.f(a): Parameter was removed"),
        ("class C(KeyError): ...", "class C: ...", "C: Base class was removed"),
        ("def f(a=1, *b): ...", "A = 1\ndef f(a=A, *c): ...", None),
        ("def f(a): ...", "def f(b=None, *, a=None): ...", None),
        ("class C:\n def f(self): ...", "class C:\n def g(self): ...\n e, f = g, g", None),
    ],
)
def test_a_break_is_found_and_an_alias_is_none(old: str, new: str, broken: str | None, tmp_path: Path) -> None:
    for name, source in {"old": old, "new": new}.items():
        (tmp_path / name / "swimring").mkdir(parents=True)
        (tmp_path / name / "swimring" / "__init__.py").write_text(source)
    found = breaking_changes(load(tmp_path / "old"), load(tmp_path / "new"), {"swimring": None})
    assert f"swimring.{broken}" in found if broken else found == []


@pytest.mark.quick
async def test_static_seeds_with_a_network_resolve_names_and_leave_out_their_own_address() -> None:
    one, own = Address("127.0.0.1", 1), Address("127.0.0.1", 2)
    seeds = StaticSeeds([Address("localhost", 1), one, own], network=SocketNetwork(), own=[own])
    assert [address for address in await seeds.addresses() if address.host != "::1"] == [one]


@pytest.mark.quick
def test_tell_reaches_the_observers() -> None:
    closed = []

    class Observer(Instrument):
        def connection_closed(self, peer: str, reason: str) -> None:
            closed.append(peer)

    Instruments([Observer()]).tell(Instrument.connection_closed, "n1", "left")
    assert closed == ["n1"]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("module", "names"),
    [
        (
            "swimring.ownership.durable",
            "Announcement DurableKeys IndexPasses RecordTransfer Share StatementStatistics StorageStatistics "
            "announce_storage announces check_members checksum_of_index durable_keys_of receipts_of",
        ),
        (
            "swimring.ownership.replicated",
            "BANDWIDTH KeyExpiry KeyListing PeerHandlers ReplicatedBackend TombstoneCollector",
        ),
    ],
    ids=["durable", "replicated"],
)
def test_a_package_whose_files_have_moved_keeps_what_it_exported(module: str, names: str) -> None:
    package = importlib.import_module(module)
    assert [name for name in names.split() if name not in package.__all__ or not hasattr(package, name)] == []
