"""Immutable patterns and their specificity.

A pattern maps names of fields to conditions (`conditions.py`). A message matches if it has every field of the pattern
with an accepted value, at every depth. Other fields of the message are ignored.

Several patterns may match one message, and their `Pattern.specificity` ranks them. More fields count first, and then
stricter conditions. The *rank* of a condition is the place of its kind in `RANKS`, from a literal down to "any value".
"""

from collections.abc import Iterator, Mapping
from typing import Final

from swimring.errors import ConfigError

from . import parser
from .conditions import RANKS, Condition, Fields, Literal, Typed, conditions_in, fields_for

MAX_FIELDS: Final = 32
"""Maximum number of fields in a pattern, nested ones included."""


class Pattern:
    """An immutable pattern. Patterns are equal if they have the same fields, in any order.

    As text, ``"ns:kv,cmd:put"`` is short for ``{"ns": "kv", "cmd": "put"}``. There ``true``, ``false``, ``null``,
    numbers and ``...`` have their usual meaning, braces hold a nested pattern (``user:{role:admin}``), and any other
    value is text.

    An enum member stands for its value. The type ``int`` matches neither ``True`` nor ``False``. A regular expression
    of bytes matches bytes. A predicate that raises does not match. Equal numbers match, whatever their types.

    Put a literal into every pattern, to keep the search for a handler quick. Patterns that all have the same literals
    have to be tried one by one.
    """

    __slots__ = ("_fields", "_identity", "_literals", "_text", "specificity")

    def __init__(self, source: str | Mapping[str, object] | Pattern | Fields) -> None:
        """Read a pattern from text (see `parser`), from a mapping or from another pattern.

        Raises:
            ConfigError: a name or value is invalid, or there are more than `MAX_FIELDS` fields.
        """
        if isinstance(source, Pattern):
            fields = source._fields
        elif isinstance(source, Fields):
            fields = source
        elif isinstance(source, str):
            fields = fields_for(parser.read(source), path="")
        elif isinstance(source, Mapping):
            fields = fields_for(source, path="")
        else:
            raise ConfigError("pattern", source, 'a pattern is a mapping or text such as "ns:kv,cmd:put"')
        # The first item would be `fields` itself, which is no field.
        conditions = conditions_in(fields)[1:]
        if len(conditions) > MAX_FIELDS:
            raise ConfigError("pattern", f"{len(conditions)} fields", f"a pattern has at most {MAX_FIELDS} fields")
        if any(not isinstance(name, str) for name, _ in fields.fields):
            raise ConfigError("pattern", str(fields), "the fields of a message have str names")
        self._fields: Final[Fields] = fields
        self._identity: Final[object] = _unordered(fields)
        self._literals: Final[dict[str, object]] = {
            str(name): condition.value for name, condition in fields.fields if isinstance(condition, Literal)
        }
        self._text: str | None = None
        self.specificity: Final[tuple[int, ...]] = (len(conditions), *_count_by_rank(conditions))
        """The number of fields, then the number of conditions of each rank. A larger tuple is more specific."""

    @classmethod
    def read(cls, source: str | Mapping[str, object] | Pattern) -> Pattern:
        """Return ``source`` if it is a pattern, else the pattern that it means.

        Raises:
            ConfigError: as `Pattern`.
        """
        return source if isinstance(source, Pattern) else cls(source)

    @property
    def fields(self) -> Iterator[tuple[str, Condition]]:
        """The name and condition of each top-level field."""
        return ((str(name), condition) for name, condition in self._fields.fields)

    @property
    def literals(self) -> dict[str, object]:
        """The top-level fields that accept only one value, with that value. A matching message contains them."""
        return self._literals.copy()

    def narrowed(self, **literals: object) -> Pattern:
        """Return this pattern with additional fields.

        Raises:
            ConfigError: the pattern has one of the fields, a value is invalid, or there are too many fields.
        """
        if present := literals.keys() & dict(self.fields).keys():
            raise ConfigError("pattern", str(self), f"a pattern without {', '.join(sorted(present))}")
        return Pattern(Fields((*fields_for(literals, path="").fields, *self._fields.fields)))

    def matches(self, message: Mapping[str, object]) -> bool:
        """Whether ``message`` has every field of this pattern, with an accepted value."""
        return self._fields.accepts(message)

    def differences(self, message: Mapping[str, object]) -> tuple[str, ...]:
        """Return a text for each top-level field that ``message`` lacks or whose value is not accepted.

        The texts contain no values of the message, so they can be logged.
        """
        found = []
        for name, condition in self.fields:
            if name not in message:
                found.append(f"{name} is missing")
            elif not condition.accepts(message[name]):
                found.append(f"{name} is not {condition}")
        return tuple(found)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Pattern) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    def __str__(self) -> str:
        if self._text is None:  # cached, because each node of a process asks for the same built-in patterns
            self._text = str(self._fields)
        return self._text

    def __repr__(self) -> str:
        return f"Pattern({self})"


def _count_by_rank(conditions: list[Condition]) -> list[int]:
    # Each rank has two counts. The second is only for unions such as `int | str`, which thus rank below a single type.
    counts = [0] * (2 * len(RANKS))
    for condition in conditions:
        union = isinstance(condition, Typed) and len(condition.types) > 1
        counts[2 * RANKS.index(type(condition)) + union] += 1
    return counts


def _unordered(condition: Condition) -> object:
    """Return a hashable value that is equal for conditions that differ only in the order of their fields."""
    if isinstance(condition, Fields):
        return frozenset((name, _unordered(inner)) for name, inner in condition.fields)
    return condition
