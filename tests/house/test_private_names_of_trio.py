"""The list that `check_trio` checks has the private names of Trio that the source uses, and no others."""

import ast
import re
from pathlib import Path

import pytest
import trio

from swimring import ConfigError
from swimring.testing.world.runtime import trio_internals

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).parents[2] / "swimring"
INSIDE_OF_SWIMRING = {"resource_report.py", "killed_node.py"}
"""These use private names of the parts of a node, some of which Trio has, too."""
NOT_OF_TRIO = {"self", "cls", "super()", "sys", "os"}
OWN_FIELDS = {"trio_sockets.py": {"_stream", "_local", "_remote"}}
"""A simulated socket sets these in the socket that it accepts."""
PRIVATE_OBJECT = re.compile(r"(.*\.)?(scheduler|threads|thread_cache|sockets|_?runner)")
"""Modules of Trio and its runner, all of whose members are private."""
LISTED = {name for paths in trio_internals._USED.values() for path in paths for name in path.split(".")}
OF_TRIO = {
    word
    for file in Path(trio.__file__).parent.rglob("*.py")
    if "_tests" not in file.parts
    for word in re.findall(r"\w+", file.read_text())
}


def private_names_in(source):
    found, has_internals = set(), "trio_internals" in source
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and (owner := ast.unparse(node.value)) not in NOT_OF_TRIO:
            is_private = re.fullmatch(r"_[^_].*", node.attr) or (has_internals and PRIVATE_OBJECT.fullmatch(owner))
            if is_private and node.attr not in {"runner", "add"}:  # of Trio's context, and of a set
                found.add(node.attr)
        elif has_internals and isinstance(node, ast.Constant) and re.fullmatch(r"_[a-zA-Z]\w*", str(node.value)):
            found.add(node.value)
    return found & OF_TRIO


def test_the_list_has_each_private_name_that_the_source_uses():
    files = [file for file in SOURCE.rglob("*.py") if file.name not in INSIDE_OF_SWIMRING]
    sources = {file.name: text for file in files if re.search("trio", text := file.read_text())}
    for name, text in sources.items():
        assert private_names_in(text) - OWN_FIELDS.get(name, set()) <= LISTED, name


def test_the_source_uses_each_name_of_the_list():
    others = "".join(file.read_text() for file in SOURCE.rglob("*.py") if file.name != "trio_internals.py")
    last_names = {path.rpartition(".")[2] for paths in trio_internals._USED.values() for path in paths}
    assert last_names - set(re.findall(r"\w+", others)) == set()


def test_a_private_name_is_found():
    source = "import trio_internals; task._child_nurseries; self._tasks; scheduler.run; setattr(task, '_next_send', 1)"
    assert private_names_in(source) == {"_child_nurseries", "run", "_next_send"}


@pytest.mark.parametrize("path", ["Task._gone", "Nursery._gone"])
def test_a_name_that_trio_lacks_is_an_error(monkeypatch, path):
    trio_internals.check_trio()
    monkeypatch.setitem(trio_internals._USED, "trio._core._run", (path,))
    with pytest.raises(ConfigError, match=path):
        trio_internals.check_trio()


def test_the_list_has_each_local_variable_that_a_simulation_reads():
    source = "".join(file.read_text() for file in (SOURCE / "testing").rglob("*.py"))
    read = set(map("".join, re.findall(r'f_locals(?:\[|\.get\()"(\w+)"|"(\w+)" in [\w.]*f_locals', source)))
    of_anyio_and_shutil = {"func", "path"}
    assert read - of_anyio_and_shutil == {name for names in trio_internals._VARIABLES.values() for name in names}


@pytest.mark.parametrize("function", ["Nursery.start", "Nursery.gone"])
def test_a_variable_that_trio_lacks_is_an_error(monkeypatch, function):
    monkeypatch.setitem(trio_internals._VARIABLES, ("trio._core._run", function), ("renamed",))
    with pytest.raises(ConfigError, match=f"the variable renamed in trio._core._run.{function}"):
        trio_internals.check_trio()
