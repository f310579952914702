"""Rules for the source that no linter checks."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from swimring._internal.version import PROTOCOL, __version__

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
MODULES = sorted((ROOT / "swimring").rglob("*.py"))
PACKAGES = sorted((ROOT / "swimring").rglob("__init__.py"))
MEANINGLESS = {"manager", "helper", "helpers", "util", "utils", "common", "base", "misc", "data", "info"}


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_module_names_are_specific() -> None:
    assert [relative(path) for path in MODULES if MEANINGLESS & set(path.stem.split("_"))] == []


def test_each_branch_for_a_peer_is_one_for_the_previous_release() -> None:
    """So raising `PROTOCOL` at a release lists the branches to delete."""
    branches = [
        (f"{relative(path)}:{node.lineno}", ast.unparse(node))
        for path in MODULES
        if "protocol" in path.read_text()
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Compare)
        and re.search(r"(^|[._])protocol$", ast.unparse(node.left))
        and not isinstance(node.ops[0], (ast.Is, ast.IsNot))
        and not re.search(r"'|ssl\.", ast.unparse(node))  # the protocols of HTTP and TLS
    ]
    allowed = re.compile(rf".*protocol (<|>=) (PROTOCOL_{PROTOCOL}|OLDEST_PROTOCOL)")
    assert branches
    assert [branch for branch in branches if not allowed.fullmatch(branch[1])] == []
    sources = (path.read_text(encoding="utf-8") for path in [*MODULES, *(ROOT / "swimring").rglob("*.js")])
    assert {number for source in sources for number in re.findall(r"PROTOCOL_(\d+)", source)} == {str(PROTOCOL)}


def test_the_protocol_is_the_minor_number_of_the_release() -> None:
    assert __version__.split(".")[:2] == ["0", str(PROTOCOL)]


def test_only_listed_files_take_annotations_apart() -> None:
    """Ruff's TID253 sees only the imports. The list of files is the same."""
    ignores = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]["per-file-ignores"]
    patterns = [pattern for pattern, rules in ignores.items() if "TID253" in rules]
    listed = re.compile("|".join(patterns).translate(str.maketrans("{,}", "(|)", "!*")))
    reads = re.compile(r"\b(get_args|get_type_hints|get_annotations|__annotations__)\b")
    readers = [relative(path) for path in MODULES if reads.search(path.read_text())]
    assert "swimring/codec/values/hints.py" in readers
    assert [name for name in readers if not listed.fullmatch(name)] == []


def test_folders_of_tests_hold_only_tests_and_programs() -> None:
    """Code that tests share is in tests/support. Tools and the files that type checkers read are exempt."""
    others = {"planted", "support", "tools", "typing"}
    found = [
        relative(path)
        for path in (ROOT / "tests").rglob("*.py")
        if path.relative_to(ROOT).parts[1] not in others
        and not path.name.startswith(("test_", "conftest.", "__init__.", "__main__."))
        and '__name__ == "__main__"' not in path.read_text()
    ]
    assert found == []
    assert list((ROOT / "tests" / "support").rglob("test_*")) == []


def test_no_test_imports_a_benchmark() -> None:
    """Benchmarks build on tests/support. A test may run one as a program."""
    imports = re.compile(r"(?m)^ *(from|import) benchmarks\b")
    assert [relative(path) for path in (ROOT / "tests").rglob("*.py") if imports.search(path.read_text())] == []


@pytest.mark.parametrize("path", PACKAGES, ids=relative)
def test_every_package_lists_its_public_names(path: Path) -> None:
    exported = None
    for node in ast.parse(path.read_text()).body:
        match node:
            case ast.Assign(targets=[ast.Name(id="__all__")], value=value):
                exported = ast.literal_eval(value)
            case ast.AnnAssign(target=ast.Name(id="__all__"), value=ast.expr() as value):
                exported = ast.literal_eval(value)
            case _:
                pass
    assert exported is not None, "a package says in __all__ what it offers"
    assert len(exported) == len(set(exported))  # their order is ruff's RUF022
    package = import_module(".".join(path.parent.relative_to(ROOT).parts))
    assert [name for name in exported if not hasattr(package, name)] == []


@pytest.mark.parametrize("module", ["swimring", "swimring.service", "swimring.client", "swimring.mux", "swimring.swim"])
def test_modules_for_asyncio_programs_do_not_import_trio(module: str) -> None:
    program = f"import sys, {module}; sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def _inside(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below ``node``, except those inside functions."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
            yield child
            yield from _inside(child)


def test_no_async_generator_yields_inside_a_with_block() -> None:
    """A caller that stops iterating would leave the block to the garbage collector (flake8-async's ASYNC119).

    Context managers and handlers are exempt: both are run whole, in one task.
    """
    risky = [
        f"{relative(path)}:{block.lineno} in {function.name}"
        for path in MODULES
        if all(word in path.read_text() for word in ("async def", "with", "yield"))
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.AsyncFunctionDef)
        and not any(re.search(r"contextmanager|\.on\(", ast.unparse(one)) for one in function.decorator_list)
        for block in _inside(function)
        if isinstance(block, (ast.With, ast.AsyncWith)) and any(isinstance(one, ast.Yield) for one in _inside(block))
    ]
    assert risky == []


MAY_LOOK_UP_BY_NAME = {
    "namesakes.py: getattr(owner, name)": "a module of the program, by a name in the program's code",
}


def test_recipes_look_up_no_member_of_swimring_by_name() -> None:
    """After a rename, the default of `getattr` would apply without a word. See `service/recipe_interface.py`."""
    by_name = [
        f"{path.name}: {ast.unparse(call)}"
        for path in (ROOT / "swimring" / "recipes").rglob("*.py")
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call)
        and ast.unparse(call.func) in {"getattr", "hasattr"}
        and not re.fullmatch(r"'(__\w+__|cr_await)'", ast.unparse(call.args[1]))
    ]
    assert sorted(by_name) == sorted(MAY_LOOK_UP_BY_NAME)


TAKES_DEFAULT_THREAD = re.compile(
    r"(trio|anyio)\.(to_thread\.run_sync|Path|open_file|wrap_file|(socket\.)?get(addr|name)info|connect_tcp"
    r"|open_(ssl_over_)?tcp_\w+|(lowlevel\.)?(run|open)_process)|asyncio\.to_thread"
)
MAY_TAKE_DEFAULT_THREAD = {
    "swimring/admin/http/server.py: trio.open_tcp_listeners": "the host is numeric",
    "swimring/client/dial.py: anyio.connect_tcp": "the host is numeric",
    "swimring/client/loop_thread.py: anyio.to_thread.run_sync": "the event loop is the client's own",
    "swimring/client/threads.py: anyio.getaddrinfo": "for a resolver of the program",
    "swimring/net/look_ups.py: trio.socket.getaddrinfo": "for a resolver of the program",
    "swimring/net/platforms.py: trio.lowlevel.open_process": "a supervisor has no handlers",
}


def uses_of_default_threads(source: str) -> set[str]:
    if not TAKES_DEFAULT_THREAD.search(source):
        return set()
    nodes = list(ast.walk(ast.parse(source)))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    limited = [call for call in calls if any(keyword.arg == "limiter" for keyword in call.keywords)]
    exempt = {part for call in limited for part in (call.func, *call.args)}
    names = {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute) and node not in exempt}
    return set(filter(TAKES_DEFAULT_THREAD.fullmatch, names))


def test_no_node_or_client_takes_a_thread_of_the_default_limiter() -> None:
    """Handlers may fill it. Pass ``limiter=threads_for(...)``."""
    assert uses_of_default_threads("partial(trio.to_thread.run_sync, work)") == {"trio.to_thread.run_sync"}
    found = {
        f"{relative(path)}: {name}"
        for path in MODULES
        if path.relative_to(ROOT).parts[1] not in ("cli", "testing")
        for name in uses_of_default_threads(path.read_text())
    }
    assert found - set(MAY_TAKE_DEFAULT_THREAD) == set()
