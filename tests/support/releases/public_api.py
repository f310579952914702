"""Compare the public API with that of a release, by griffe. The reference says which names are public."""

from __future__ import annotations

import ast
import re
from contextlib import suppress
from pathlib import Path

import griffe
from griffe import BreakageKind, ParameterKind

REFERENCE = Path(__file__).parents[3] / "docs" / "reference" / "api" / "index.md"
POSITIONAL = {ParameterKind.positional_only, ParameterKind.positional_or_keyword}
VARIADIC = {ParameterKind.var_positional, ParameterKind.var_keyword}


def public_names() -> dict[str, set[str] | None]:
    """Return the public names of each public module; None stands for all that it exports."""
    section = REFERENCE.read_text().partition("## What is public")[2]
    found: dict[str, set[str] | None] = {}
    for modules, names in re.findall(r"^\| (`.*?) \| (.*?) \|$", section, re.MULTILINE):
        for module in re.findall(r"`(.*?)`", modules):
            found[module] = None if names == "all" else set(re.findall(r"`(.*?)`", names))
    return found


class AssignedNames(griffe.Extension):
    """Reads ``tell = notify`` as an alias. To griffe it is an attribute, which cannot replace a method."""

    def on_members(self, *, node: ast.Module | ast.ClassDef, obj: griffe.Object, **_: object) -> None:
        for statement in node.body:
            if not isinstance(statement, ast.Assign):
                continue
            names, values = (getattr(side, "elts", [side]) for side in (statement.targets[0], statement.value))
            for name, value in zip(names, values, strict=False):
                if isinstance(name, ast.Name) and isinstance(value, ast.Name) and value.id in obj.members:
                    obj.members[name.id] = alias = griffe.Alias(name.id, f"{obj.path}.{value.id}", parent=obj)
                    alias.public = not name.id.startswith("_") if obj.is_class else None


def load(folder: Path) -> griffe.Module:
    """Read the package in ``folder`` without running it."""
    extensions = griffe.load_extensions(AssignedNames())
    return griffe.load(
        "swimring", search_paths=[folder], extensions=extensions, allow_inspection=False, try_relative_path=False
    )


def breaking_changes(old: griffe.Module, new: griffe.Module, public: dict[str, set[str] | None]) -> list[str]:
    """List what a program can do with the ``public`` names of ``old``, and cannot with ``new``."""
    found, modules, kept = set(), _modules(old), _modules(new)
    for path, names in public.items():
        if path not in modules:
            continue
        if path not in kept:
            found.add(f"{path}: the module is gone")
            continue
        for name, member in modules[path].members.items():
            is_module = not member.is_alias and member.is_module
            member.public = not is_module and (member.is_public if names is None else name in names)
        _resolve_aliases(kept[path])
        for change in griffe.find_breaking_changes(modules[path], kept[path]):
            if not _is_harmless(change, old, new):
                parameter = next((v for v in (change.old_value, change.new_value) if type(v) is griffe.Parameter), None)
                found.add(f"{change.obj.path}{f'({parameter.name})' if parameter else ''}: {change.kind.value}")
    return sorted(found)


def _modules(module: griffe.Module) -> dict[str, griffe.Module]:
    found = {module.path: module}
    for member in module.members.values():
        if not member.is_alias and member.is_module:
            found |= _modules(member)
    return found


def _resolve_aliases(parent: griffe.Object) -> None:
    """Put its target in the place of each alias and inherited member. griffe skips an object that became an alias."""
    for name, member in list(parent.all_members.items()):
        with suppress(griffe.AliasResolutionError):  # of another package
            target = parent.members[name] = member.final_target if member.is_alias else member
            if target.is_class and parent.is_module:
                _resolve_aliases(target)


def _is_harmless(change: griffe.Breakage, old: griffe.Module, new: griffe.Module) -> bool:
    """Tell what griffe reports although each call works as before."""
    before, after = change.old_value, change.new_value
    match change.kind:
        case BreakageKind.CLASS_REMOVED_BASE:  # a member that is lost with the base is reported by itself
            lost = {str(base) for base in before} - {base.name for base in change.obj.mro()} - set(map(str, after))
            return not any(name.endswith(("Error", "Exception")) or name in old.members for name in lost)
        case BreakageKind.PARAMETER_CHANGED_DEFAULT:  # a constant was renamed
            return _value(before.default, old) == _value(after.default, new)
        case BreakageKind.PARAMETER_REMOVED:  # no call names *args or **kwargs
            return before.kind in VARIADIC and any(each.kind is before.kind for each in change.obj.parameters)
        case BreakageKind.PARAMETER_CHANGED_KIND:  # a better name has its place, and the old name is still taken
            place = [each.name for each in before.function.parameters].index(before.name)
            successor = change.obj.parameters[place]
            is_new = successor.name not in before.function.parameters
            return after.kind is ParameterKind.keyword_only and successor.kind in POSITIONAL and is_new
    return False


def _value(expression: object, package: griffe.Module) -> str:
    """Return the text of a default, with a constant replaced by its value. Private functions are all the same."""
    if not isinstance(expression, griffe.ExprName):
        return str(expression)
    try:
        found = package.modules_collection[expression.canonical_path]
    except KeyError:
        return str(expression)
    if found.is_attribute:
        return _value(found.value, package)
    return "a private function" if found.name.startswith("_") else found.name
