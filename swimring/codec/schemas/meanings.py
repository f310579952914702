"""Whether a value that fits its reader's type also means there what it meant to its writer.

Neither the members of an enum nor the fields of a NamedTuple travel by name, so a reader accepts them in any order::

    the writer    VIEWER = 1, EDITOR = 2               sends EDITOR
    the reader    VIEWER = 1, ADMIN = 2, EDITOR = 3    reads ADMIN

`Comparison` finds the *misfits* between two JSON Schemas: places where the reader would refuse a value. The subclass
here adds the places where it would accept a value and misread it. The invariant: if neither finds anything, a value
arrives with its names and values. In the code, ``ours`` belongs to the writer and ``theirs`` to the reader.

The comparison uses keywords that swimring adds to its schemas: ``members`` has the value of each name of an enum, and
``positions`` the index of each field of a NamedTuple. ``masked`` marks a value that web clients do not get as it is,
and ``omitsDefaults`` a pydantic model, which leaves fields that were not given out of an argument.

A *roll* replaces the processes of a program one by one.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from .compatibility import Comparison, Misfit, kind_of, members_of
from .json_schema import JsonSchema

_INT_STAYS_INT: Final = (
    "with the next contract, callers that pass 1 send it in place of 1.0, so a call with once=True that is repeated "
    "across their roll counts twice: let them pass floats, or let repeated work finish first"
)
_INT_BECOMES_FLOAT: Final = (
    "with the next contract, callers send 1.0 for 1, so a call with once=True that is repeated across their roll "
    "counts twice: take `int | float`, or let repeated work finish first"
)


class ChangedMeaning(str):
    """The reason why a value fits, but means something else."""

    __slots__ = ()


class Doubt(str):
    """The reason why a value may mean something else. Only the authors of the service can decide that."""

    __slots__ = ()


class MeaningComparison(Comparison):
    """A comparison whose misfits also have reasons of the types `ChangedMeaning` and `Doubt`."""

    def __init__(
        self,
        of_writer: Mapping[str, Any],
        of_reader: Mapping[str, Any],
        *,
        is_input: bool,
        reset: Collection[str] = (),
        positional: Collection[str] = (),
        is_hashed: bool = False,
    ) -> None:
        """Take the ``$defs`` of the two schemas. If it ``is_input``, callers write and the handler reads.

        Args:
            of_writer: the definitions of the side that sends the value.
            of_reader: those of the side that receives it.
            is_input: whether the value is an argument.
            reset: the classes that callers get as results, and may send back without the fields that they do not
                know. The handler would then see the defaults of those fields.
            positional: the classes whose fields callers can give by position.
            is_hashed: whether the bytes of the value are a part of the id of a call with ``once=True``.
        """
        super().__init__(of_writer, of_reader, is_input=is_input)
        self._reset = reset
        self._positional = positional
        self._is_hashed = is_hashed

    def misfits(self, written: Any, read: Any, path: str = "") -> Iterator[Misfit]:
        """Yield the places at which a value of the schema ``written`` does not fit ``read``, or changes its meaning."""
        yield from super().misfits(written, read, path)
        sent = list(members_of(written, self._of_writer))
        accepted = list(members_of(read, self._of_reader))
        for keyword, what in (("members", "value"), ("positions", "position")):
            for name, reason in self._moved_names(_names(sent, keyword), _names(accepted, keyword), what):
                yield f"{path}.{name}", reason
        # 1 and 1.0 have different bytes. If callers change from one to the other, a repeated call gets another id.
        if self._is_hashed and _turns_int_into_float(sent, accepted):
            yield path, Doubt(_INT_BECOMES_FLOAT)
        if self._is_hashed and _takes_ints_as_floats(sent) and _keeps_ints(accepted):
            yield path, Doubt(_INT_STAYS_INT)
        if (
            not self._is_input
            and any("masked" in member for member in sent)
            and not any("masked" in member for member in accepted)
        ):
            yield path, Doubt("the service hides it from web clients, but a route of the contract shows it")

    def _moved_names(self, ours: dict[str, set[Any]], theirs: dict[str, set[Any]], what: str) -> Iterator[Misfit]:
        """Yield the names that have another value at the reader, and those whose value has another name there."""
        for name, values in ours.items():
            for value in sorted(values - theirs.get(name, set()), key=repr):
                read_as = [other for other, its_values in theirs.items() if value in its_values]
                # Whether the writer also has the reader's name for this value, as a second name of the same member.
                is_alias = any(value in ours.get(other, ()) for other in read_as)
                if name in theirs:
                    other = min(map(repr, theirs[name]))
                    reason = f"its {what} is {value!r} for {self._writer}, but {other} for {self._reader}"
                    yield name, ChangedMeaning(reason)
                elif read_as and not is_alias:
                    kind = Doubt if isinstance(value, str) else ChangedMeaning  # a text has a meaning of its own
                    yield name, kind(f"it arrives as {read_as[0]}")

    def _parts(self, written: JsonSchema, read: JsonSchema) -> Iterator[Misfit]:
        yield from super()._parts(written, read)
        if written.get("isOrdered") and read.get("isSet"):
            yield "", Doubt("it arrives as a set, without its order and its repeated items")
        if written.get("title") in self._reset and 0 < len(written.get("positions", ())) < read.get("maxItems", 0):
            yield "", ChangedMeaning("callers that send a result back reset its new items: a NamedTuple cannot grow")

    def _fields(self, written: JsonSchema, read: JsonSchema) -> Iterator[Misfit]:
        yield from super()._fields(written, read)
        if written.get("title") in self._reset:
            reason = "callers that send a result back reset it: first release the parameter with KeepUnknown"
            for name in sorted(self._properties(read).keys() - self._properties(written).keys()):
                yield f".{name}", ChangedMeaning(reason)
        ours = self._properties(written)
        theirs = self._properties(read)
        if written.get("title") in self._positional and ours.keys() <= theirs.keys():  # a lost field is a misfit
            yield from (("", doubt) for doubt in changed_order([*ours], [*theirs]))
        if self._is_input and written.get("omitsDefaults"):
            for name, default in written.get("defaults", {}).items():
                if read.get("defaults", {}).get(name, default) != default:
                    yield f".{name}", Doubt("callers can leave it out, and the handler has another default")


def changed_order(before: list[str], after: list[str]) -> Iterator[Doubt]:
    """Yield a warning if a position has gone to another name. Released callers are safe, since they send names."""
    if any(old != new for old, new in zip(before, after, strict=False)):
        order = f"the order ({', '.join(before)}) has become ({', '.join(after)})"
        yield Doubt(f"{order}: the next contract would mix up the values that callers give by position")


def _turns_int_into_float(sent: list[JsonSchema], accepted: list[JsonSchema]) -> bool:
    """Return whether the reader takes the writer's whole numbers only as floats, which have other bytes."""
    if not _takes_ints_as_floats(accepted):
        return False
    # The reader may still list single whole numbers, as a `Literal` or an enum does. Those stay as they are.
    members = [schema.get("enum") for schema in accepted if kind_of(schema) == "int"]
    return any(kind_of(schema) == "int" and schema.get("enum") not in members for schema in sent)


def _takes_ints_as_floats(members: list[JsonSchema]) -> bool:
    return not _keeps_ints(members) and any(kind_of(schema) == "float" and "enum" not in schema for schema in members)


def _keeps_ints(members: list[JsonSchema]) -> bool:
    """Return whether an alternative takes every int as it is: `int`, or any value, whose kind is the empty text."""
    return any(kind_of(schema) in {"int", ""} and "enum" not in schema for schema in members)


def _names(members: list[JsonSchema], keyword: str) -> dict[str, set[Any]]:
    """Return the values of each name. Two enums in one union may share a name."""
    found: dict[str, set[Any]] = {}
    for member in members:
        for name, value in member.get(keyword, {}).items():
            found.setdefault(name, set()).add(value)
    return found
