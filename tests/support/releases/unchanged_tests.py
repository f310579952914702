"""Find the test functions that are the same in two checkouts, with all that they use outside the package.

A test uses the top-level statements of its module that define the names in it, and so on through the imports. Its
parameters lead to fixtures, also in each ``conftest.py`` above it. A statement that may change something else, such as
a handler's registration, counts for every user of its module. A text that names a file, a folder or a module makes
that a part of the test. In doubt a test counts as changed.

Comments, layout and the marks of tiers do not count. Nor do pytest's hooks in ``conftest.py``: they choose and schedule
tests, and the seeds that they add are in a test's id.
"""

import ast
import fnmatch
import posixpath
import re
import subprocess
from collections import defaultdict
from pathlib import PurePosixPath
from typing import NamedTuple

_TIER = re.compile(r"(pytestmark = )?pytest\.mark\.(quick|slow|release)")
_WITHOUT_EFFECT = re.compile(r"(?!.*autouse)(\w+\.)?(fixture|dataclass|(async)?contextmanager|cache)\b")
_FOLDER_OF_FILE = re.compile(r"Path\(__file__\)(\.resolve\(\))?\.(parent|with_name)")
_DEFINITIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef
_WHOLE, _EFFECTS, _OVERRIDES = "<whole>", "<effects>", "<overrides>"


class _Part(NamedTuple):
    file: str
    name: str


class _Module:
    """The top-level statements of a file, by the names that they define."""

    def __init__(self, source):
        self.statements = defaultdict(list)
        for statement in ast.parse(source).body:
            match statement:
                case ast.Import(names=aliases):
                    for alias in aliases:
                        self._add(ast.Import([alias]), [alias.asname or alias.name.partition(".")[0]])
                case ast.ImportFrom(module=module, names=aliases, level=level):
                    for alias in aliases:
                        is_for_all = module == "__future__" or alias.name == "*"
                        name = _EFFECTS if is_for_all else alias.asname or alias.name
                        self._add(ast.ImportFrom(module, [alias], level), [name])
                case ast.Expr(value=ast.Constant()):
                    self._add(statement, ["__doc__"])
                case ast.Assign(value=ast.Attribute()) if _TIER.fullmatch(ast.unparse(statement)):
                    pass
                case _:
                    self._add(statement, self._names_of(statement))

    def _add(self, statement, names):
        for name in *names, _WHOLE:
            self.statements[name].append(statement)

    def _names_of(self, statement):
        if isinstance(statement, _DEFINITIONS):
            decorators = [mark for mark in statement.decorator_list if not _TIER.fullmatch(ast.unparse(mark))]
            statement.decorator_list = decorators
            is_plain = all(_WITHOUT_EFFECT.match(ast.unparse(decorator)) for decorator in decorators)
            is_for_pytest = statement.name.startswith(("test_", "pytest_"))
            return [statement.name] if is_plain or is_for_pytest else [_EFFECTS]
        match statement:
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                return [name, _EFFECTS] if self._calls_with_a_variable(statement) else [name]
        return [_EFFECTS]

    def _calls_with_a_variable(self, statement):
        """Return whether it may change an object of the tests, as ``keys = app.own_keys(int)`` does."""
        calls = [node for node in ast.walk(statement) if isinstance(node, ast.Call)]
        names = {node.id for call in calls for node in ast.walk(call) if isinstance(node, ast.Name)}
        return not all(_is_library(origin) for name in names for origin in self.statements.get(name, ()))


def _is_library(statement):
    if isinstance(statement, ast.ImportFrom):
        return not statement.level and not statement.module.startswith(("tests", "examples", "benchmarks"))
    return isinstance(statement, ast.Import)


class Checkout:
    """The files of a folder under git, except the package."""

    def __init__(self, root):
        self._root = root
        listing = subprocess.check_output(["git", "ls-files", "-z", ":!swimring"], cwd=root, text=True)
        self._files = {file for file in listing.split("\0") if (root / file).is_file()}
        self._below = defaultdict(list)
        self._named = defaultdict(list)
        for file in sorted(self._files):
            path = PurePosixPath(file)
            self._named[path.name].append(file)
            for place in path, *path.parents[:-1]:
                self._below[str(place)].append(file)
        self._modules = {}

    def read(self, part):
        """Return the content of ``part``, and the parts that it uses."""
        if part.file not in self._files:
            return None, set()
        module = self._module(part.file)
        if module is None:
            return (self._root / part.file).read_bytes(), set()
        if part.name == _OVERRIDES:
            return None, {_Part(part.file, name) for name in self._overridden_in(part.file)}
        statements = module.statements.get(part.name, ())
        used = {_Part(part.file, _EFFECTS)}
        for statement in statements:
            for node in _walk(statement):
                used.update(self._used_by(node, part.file))
        text = "\n".join(map(ast.unparse, statements))
        if re.search(r"(?<!\.)__(file|name)__(?! ==)|globals\(\)", _FOLDER_OF_FILE.sub("", text)):
            used.add(_Part(part.file, _WHOLE))
        return text, used

    def _overridden_in(self, file):
        """Yield the names by which ``file`` replaces a fixture that a test may use through another one."""
        for name in self._module(file).statements.keys() - {_WHOLE, _EFFECTS}:
            above = [self._module(part.file).statements[name] for part in self._definitions(name, _conftests_of(file))]
            if name == "anyio_backend" or any(getattr(found[0], "decorator_list", None) for found in above):
                yield name

    def _module(self, file):
        """Return None for data, and for a program that needs a later Python."""
        if file.endswith(".py") and file not in self._modules:
            try:
                self._modules[file] = _Module((self._root / file).read_bytes())
            except SyntaxError:
                self._modules[file] = None
        return self._modules.get(file)

    def _used_by(self, node, file):
        match node:
            case ast.Name(id=name):
                yield from self._definitions(name, [file])
            case ast.arg(arg=name):
                yield from self._definitions(name, [file, *_conftests_of(file)])
            case ast.Import(names=aliases):
                for alias in aliases:
                    yield from self._in_module(alias.name, _WHOLE, file)
            case ast.ImportFrom(module=module, names=aliases, level=level):
                package = PurePosixPath(file).parts[:-level]
                module = ".".join(filter(None, [*package, module]))
                for alias in aliases:
                    yield from self._in_module(module, _WHOLE if alias.name == "*" else alias.name, file)
                    yield from self._in_module(f"{module}.{alias.name}", _WHOLE, file)
            case ast.Constant(value=str(text)):
                yield from self._definitions(text, [file, *_conftests_of(file)])  # as in `usefixtures`
                yield from (_Part(named, _WHOLE) for named in self._files_in(text, file))

    def _definitions(self, name, files):
        for file in self._files.intersection(files):
            if name in self._module(file).statements:
                yield _Part(file, name)

    def _in_module(self, module, name, importer):
        path = module.replace(".", "/")
        beside = f"{importer.rpartition('/')[0]}/{path}.py"
        for file in self._files & {f"{path}.py", f"{path}/__init__.py", f"{path}/__main__.py", beside}:
            yield _Part(file, name)

    def _files_in(self, text, file):
        folder = file.rpartition("/")[0]
        for word in re.findall(r"[\w.*/-]*[\w*]", text):
            if word == text or "/" in word:
                for path in word.lstrip("/"), f"{folder}/{word}":
                    yield from self._below.get(path, ())
                    if "*" in word and word.strip("*/."):
                        yield from fnmatch.filter(self._files, path)
            if "." in word:
                yield from self._named.get(word.rpartition("/")[2], ())
                yield from self._below.get(word.replace(".", "/"), ())
                yield from (part.file for part in self._in_module(word, _WHOLE, file))


def _walk(node):
    """Yield the nodes below ``node``, without docstrings: they name files that the code does not read."""
    match node:
        case ast.Expr(ast.Constant()):
            pass
        case ast.BinOp(ast.BinOp(base, ast.Div(), ast.Constant(str(folder))), ast.Div(), ast.Constant(str(name))):
            yield node.right  # `ROOT / "examples" / "shop"` does not use the other examples
            path = posixpath.normpath(f"{folder}/{name}")
            yield from _walk(ast.BinOp(base, ast.Div(), ast.Constant(path)))
        case _:
            yield node
            for child in ast.iter_child_nodes(node):
                yield from _walk(child)


def _conftests_of(file):
    folders = file.split("/")[:-1]
    return ["/".join([*folders[:depth], "conftest.py"]) for depth in range(len(folders) + 1)]


def _parts_of(test):
    file, function = test.partition("[")[0].split("::")[:2]
    own = {_Part(file, name) for name in (function, "pytestmark", "pytest_generate_tests", _OVERRIDES)}
    return own | {_Part(conftest, _EFFECTS) for conftest in _conftests_of(file)}


def unchanged_tests(tests, one, other):
    """Return those ids of ``tests`` that mean the same in both checkouts."""
    pending = {part for test in tests for part in _parts_of(test)}
    seen = set(pending)
    users = defaultdict(list)
    changed = []
    while pending:
        part = pending.pop()
        content, used = one.read(part)
        if (content, used) != other.read(part):
            changed.append(part)
            continue
        for needed in used:
            users[needed].append(part)
        pending |= used - seen
        seen |= used
    for part in changed:  # the list grows by the users of each changed part
        changed += users.pop(part, ())
    all_changed = set(changed)
    return [test for test in tests if all_changed.isdisjoint(_parts_of(test))]
