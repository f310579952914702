"""Rewrite the imports of a release's tests, so that a private name that has only moved hides none of them.

Files are split and merged, which git does not follow. So each name is looked up among the definitions of today's
modules. A name in ``__all__`` is never followed: it has to stay where it was.

A name or a method that is gone becomes None. So a table of planted bugs still loads, and only the tests that use the
name fail, not the whole file.
"""

import ast
import re
from functools import partial
from pathlib import Path

_PATH = re.compile(r"\bswimring(?:\.\w+)+")
_QUOTED_SHORT_PATH = re.compile(r'(?<=")\w+(?:\.\w+)*\.[A-Z_]+(?=")')
"""The path of a constant without ``swimring.``, as in the test of the page of limits."""


class Package:
    """The top-level names of each module of ``swimring`` in a folder, and the methods of its classes."""

    def __init__(self, folder: Path):
        self.defined: dict[str, set[str]] = {}
        self.imported: dict[str, set[str]] = {}
        self.exported: dict[str, set[str]] = {}
        self.methods: set[tuple[str, str]] = set()
        for file in sorted(folder.glob("swimring/**/*.py")):
            module = ".".join(file.relative_to(folder).with_suffix("").parts).removesuffix(".__init__")
            self.defined[module] = set()
            self.imported[module] = set()
            self.exported[module] = set()
            self._read(module, ast.parse(file.read_text(encoding="utf-8")).body)

    def _read(self, module, statements):
        for statement in statements:
            match statement:
                case ast.Assign(targets=[ast.Name("__all__")], value=ast.List(names) | ast.Tuple(names)):
                    self.exported[module].update(name.value for name in names if isinstance(name, ast.Constant))
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                    self.defined[module].add(name)
                case ast.ClassDef(name, body=body):
                    self.defined[module].add(name)
                    self.methods.update((name, member.name) for member in body if hasattr(member, "name"))
                case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                    self.defined[module].add(name)
                case ast.Import(aliases) | ast.ImportFrom(names=aliases):
                    self.imported[module].update(alias.asname or alias.name for alias in aliases)
                case ast.If(test=ast.Name("TYPE_CHECKING")):
                    pass
                case ast.If() | ast.Try():
                    self._read(module, [*statement.body, *statement.orelse])


class Moves:
    """Where the modules and names of the package ``before`` are in the package ``after``.

    ``renamed`` has the full name of today for each full name that has changed in more than its module.
    """

    def __init__(self, before: Package, after: Package, renamed: dict[str, str]):
        self._before = before
        self._after = after
        self._renamed = renamed
        self._former_classes = {kind for kind, _method in before.methods}
        self._former_methods = {method for _kind, method in before.methods}
        self._successors = {}

    def successor(self, module):
        """Return the module that has the place of ``module``, or else most of its names."""
        in_new_package = f"{module}.{module.rpartition('.')[2]}"
        if in_new_package in self._after.defined and in_new_package not in self._before.defined:
            return in_new_package
        if module in self._after.defined:
            return module
        if module not in self._successors:
            self._successors[module] = max(self._after.defined, key=partial(self._likeness, module))
        return self._successors[module]

    def _likeness(self, module, candidate):
        has_same_name = module.rpartition(".")[2] == candidate.rpartition(".")[2]
        new_names = self._after.defined[candidate] - self._before.defined.get(candidate, set())
        taken_over = new_names & self._before.defined[module]
        return has_same_name and bool(taken_over), len(taken_over), has_same_name

    def home(self, module, name):
        """Return the module from which to import ``name`` of ``module``; None if no module defines it any more."""
        if name in self._before.exported[module]:
            return module
        successor = self.successor(module)
        if name not in self._before.defined[module]:
            return successor
        if name in self._after.defined[successor] | self._after.imported[successor]:
            return successor
        # A module that had such a name already has only a namesake, even if that module has moved.
        with_namesake = {self.successor(former) for former, names in self._before.defined.items() if name in names}
        candidates = [candidate for candidate, names in self._after.defined.items() if name in names]
        candidates = [candidate for candidate in candidates if candidate not in with_namesake]
        return max(candidates, key=partial(self._likeness, module), default=None)

    def rewrite(self, source):
        """Return ``source`` with today's places in its imports, and in strings such as those of a patch."""
        lines = self._follow_attributes(source).split("\n")
        imports = {}
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ImportFrom) and not node.level and node.module in self._before.defined:
                statements = [self._import(node.module, alias) for alias in node.names]
                if statements == [f"from {node.module} import {ast.unparse(alias)}" for alias in node.names]:
                    statements = [ast.unparse(node)]  # split up, it would count as changed
                imports[node.lineno - 1] = " " * node.col_offset + "; ".join(statements)
                for index in range(node.lineno - 1, node.end_lineno):
                    lines[index] = ""  # so a traceback keeps the released numbers of lines
        lines = [_PATH.sub(lambda found: self._follow_path(found[0]), line) for line in lines]
        lines = [_QUOTED_SHORT_PATH.sub(self._follow_short_path, line) for line in lines]
        return "\n".join(imports.get(index, line) for index, line in enumerate(lines))

    def _follow_attributes(self, source):
        """Rewrite ``owner.name``, also in the form ``setattr(owner, "name", value)``, unless the name has stayed."""
        nodes = list(ast.walk(ast.parse(source)))
        owners = {}
        for node in nodes:
            if isinstance(node, ast.ImportFrom) and node.module in self._before.defined:
                owners.update({alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names})
        lines = source.encode().split(b"\n")  # the columns of a node count bytes
        for number, start, end, text in sorted(self._edits(nodes, owners), reverse=True):
            line = lines[number - 1]
            lines[number - 1] = line[:start] + text.encode() + line[end:]
        return b"\n".join(lines).decode()

    def _edits(self, nodes, owners):
        """Yield the line, the two columns and the new text of each change. ``owners`` has the imported full names."""
        for node in nodes:
            match node:
                case ast.Attribute(owner, name, ast.Load()) if self._is_gone(_full_name(owner, owners), name):
                    yield node.lineno, node.col_offset, node.col_offset, "getattr("
                    yield node.end_lineno, owner.end_col_offset, node.end_col_offset, f", {name!r}, None)"
                case ast.Attribute(owner, name) | ast.Call(ast.Attribute(_, "setattr"), [owner, ast.Constant(name), _]):
                    if home := self._other_home(_full_name(owner, owners), name):
                        yield owner.lineno, owner.col_offset, owner.end_col_offset, home

    def _other_home(self, owner, name):
        """Return an expression for the module that has taken ``name`` from the module ``owner``, if there is one."""
        if name not in self._before.defined.get(owner, ()):
            return None
        home = self.home(owner, name)
        if home in {None, self.successor(owner)}:
            return None
        relative_name = home.removeprefix("swimring")  # `rewrite` would follow a full name a second time
        return f"__import__('importlib').import_module({relative_name!r}, 'swimring')"

    def _is_gone(self, owner, name):
        if name in self._before.defined.get(owner, ()):
            return self.home(owner, name) is None
        # The method may be inherited, then as now. If it still is, `getattr` finds it.
        kind = owner.rpartition(".")[2]
        return kind in self._former_classes and name in self._former_methods and (kind, name) not in self._after.methods

    def _import(self, module, alias):
        local_name = alias.asname or alias.name
        full_name = f"{module}.{alias.name}"
        if full_name in self._before.defined and self.successor(full_name) != full_name:
            if alias.name not in self._before.exported[module]:
                return f"import {self.successor(full_name)} as {local_name}"
        home = self.home(module, alias.name)
        if home is None and full_name in self._renamed:
            home, _, new_name = self._renamed[full_name].rpartition(".")
            return f"from {home} import {new_name} as {local_name}"
        if home is None:
            return f"{local_name} = None"
        return f"from {home} import {ast.unparse(alias)}"

    def _follow_short_path(self, found):
        return self._follow_path(f"swimring.{found[0]}").removeprefix("swimring.")

    def _follow_path(self, path):
        module = path
        attributes = []
        while module not in self._before.defined:
            module, _, attribute = module.rpartition(".")
            attributes.insert(0, attribute)
        home = self.home(module, attributes[0]) if attributes else self.successor(module)
        return ".".join([home or module, *attributes])


def _full_name(node, imported):
    """Return the dotted name of an expression that begins with an imported name, or else an empty string."""
    match node:
        case ast.Name(name):
            return imported.get(name, "")
        case ast.Attribute(owner, name) if owner_name := _full_name(owner, imported):
            return f"{owner_name}.{name}"
    return ""
