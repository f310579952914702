"""The names that the predicates in ``keys=`` may have shared under release 0.15.

That release allowed *namesakes*, such as two lambdas, and the keys of its watermarks have a digest of their name. The
program has had to rename them since. A candidate for the old name counts only if a stored digest confirms it.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, combinations
from types import CodeType, FunctionType
from typing import Any

from swimring.patterns.conditions import Satisfying
from swimring.service import OwnedKeys


def predicates_of(states: Iterable[OwnedKeys[Any]]) -> dict[OwnedKeys[Any], object]:
    """Return the predicates of the declarations that have one."""
    conditions = ((owned, condition) for owned in states for _, condition in owned.keys.fields)
    return {owned: condition.predicate for owned, condition in conditions if isinstance(condition, Satisfying)}


def earlier_names(states: Iterable[OwnedKeys[Any]]) -> Iterator[dict[OwnedKeys[Any], str]]:
    """Yield the ways in which some declarations may have been namesakes, the likeliest first."""
    predicates = predicates_of(states)
    if len(predicates) < 2:
        return
    for name_of in _given_name, _first_name:
        names = {owned: name_of(predicate) for owned, predicate in predicates.items()}
        yield {owned: name for owned, name in names.items() if name and [*names.values()].count(name) > 1}
    for name in dict.fromkeys(chain(["<lambda>"], *map(_inner_names, predicates.values()))):
        for count in range(len(predicates), 1, -1):
            for namesakes in combinations(predicates, count):
                yield dict.fromkeys(namesakes, name)


def _given_name(predicate: object) -> str:
    """Return OLD for the name ``OLD#NEW``."""
    return getattr(predicate, "__qualname__", "").rpartition("#")[0]


def _first_name(predicate: object) -> str:
    """Return the name that a predicate has until its ``__qualname__`` is set."""
    if isinstance(predicate, FunctionType):
        return predicate.__code__.co_qualname
    return f"<{type(predicate).__module__}.{type(predicate).__qualname__} object>"


def _inner_names(predicate: object) -> Iterator[str]:
    """Yield the names of what the functions in the module of ``predicate`` define, or may have defined."""
    for function in [*getattr(predicate, "__globals__", {}).values()]:
        if type(function) is FunctionType:
            code = function.__code__
            yield f"{code.co_qualname}.<locals>.<lambda>"
            yield from (inner.co_qualname for inner in code.co_consts if isinstance(inner, CodeType))
