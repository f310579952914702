"""The rows of bugs.toml, whose head explains the fields."""

from __future__ import annotations

import ast
import re
import tomllib
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache

SEED = re.compile(r"(?<=seed=)\d+")
_parse = cache(ast.parse)


class StaleRowError(Exception):
    """A row names a file, a function, a text or a test that has changed."""


@dataclass(frozen=True, kw_only=True)
class Edit:
    file: str
    function: str = ""
    right: str
    wrong: str

    def applied_to(self, source):
        lines = source.splitlines(keepends=True)
        first, end = _lines_of(self.function, source) if self.function else (0, len(lines))
        part = "".join(lines[first:end])
        if part.count(self.right) != 1:
            raise StaleRowError(f"{self.function or self.file} has {self.right!r} {part.count(self.right)} times")
        changed = "".join([*lines[:first], part.replace(self.right, self.wrong), *lines[end:]])
        try:
            compile(changed, self.file, "exec")
        except SyntaxError as error:
            raise StaleRowError(f"the bug does not compile: {error}") from None
        return changed


@dataclass(frozen=True, kw_only=True)
class Bug:
    name: str
    edits: list[Edit]
    test: str
    seeds: int
    shows: list[str]

    def cases(self):
        """Return the ids of the test for each seed."""
        first = seed_of(self.test)
        return [SEED.sub(str(seed), self.test) for seed in range(first, first + self.seeds)]

    def check_fits(self, checkout):
        """Raise `StaleRowError` unless ``checkout`` has the texts and the test function."""
        for edit in self.edits:
            edit.applied_to(_read(checkout, edit.file))
        file, _, function = self.test.partition("[")[0].partition("::")
        _lines_of(function, _read(checkout, file))

    @contextmanager
    def planted_in(self, checkout):
        with ExitStack() as undo:
            for edit in self.edits:
                source = _read(checkout, edit.file)
                undo.callback(_write, checkout / edit.file, source)
                _write(checkout / edit.file, edit.applied_to(source))
            yield


def read_bugs(checkout):
    bugs = []
    for name, row in tomllib.loads(_read(checkout, "tests/planted/bugs.toml")).items():
        test = row.pop("test")
        seeds = row.pop("seeds", 1)
        shows = row.pop("shows", [])
        further_edits = row.pop("also", [])
        edits = [Edit(**fields) for fields in (row, *further_edits)]
        bugs.append(Bug(name=name, edits=edits, test=test, seeds=seeds, shows=shows))
    return bugs


def seed_of(test):
    found = SEED.search(test)
    return int(found[0]) if found else 0


def _lines_of(function, source):
    """Return the bounds of the slice of lines that has ``function``, which may be ``Class.method``."""
    node = _parse(source)
    for name in function.split("."):
        node = {getattr(child, "name", None): child for child in node.body}.get(name)
        if node is None:
            raise StaleRowError(f"{function} is not in its file")
    return node.lineno - 1, node.end_lineno


def _read(checkout, file):
    try:
        return (checkout / file).read_text(encoding="utf-8")
    except FileNotFoundError:
        raise StaleRowError(f"there is no {file}") from None


def _write(path, source):
    path.write_text(source, encoding="utf-8")
    # Python would use the old bytecode for a source of the same size that was written in the same second.
    for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
        bytecode.unlink()
