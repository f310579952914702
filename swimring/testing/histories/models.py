"""Models for `Load.check_linearizable`: what the calls of one key do when they run one after the other.

The check searches for an order of the recorded, overlapping calls that a model accepts. For that it passes each call
with its recorded result to `Model.step`, which returns the next state, or None if that result is impossible here. So a
state must not be None, and a single value is wrapped in a tuple. The search remembers the states that it has tried,
which is why they need a hash.
"""

import enum
from abc import ABC, abstractmethod
from collections.abc import Hashable
from typing import Any, ClassVar, Final, NamedTuple

from swimring.errors import ConfigError


class _Unknown(enum.Enum):
    UNKNOWN = "unknown"


UNKNOWN: Final = _Unknown.UNKNOWN
"""The result of a call whose outcome is not known. Any result fits it."""


class Operation(NamedTuple):
    """What a call asks for."""

    name: str
    key: Hashable
    arguments: tuple[Any, ...] = ()

    def __str__(self) -> str:
        return f"{self.name}({', '.join(f'{value!r:.200}' for value in (self.key, *self.arguments))})"


class Model(ABC):
    """The behaviour of one key: `initial` and `step`. States are immutable and hashable, and never None."""

    initial: Any = ()
    """The state of a new key."""
    reads: ClassVar[frozenset[str]] = frozenset()
    """The operations that never change the state. Naming them makes the search much faster."""

    @abstractmethod
    def step(self, state: Any, operation: Operation, result: Any) -> Any:
        """Return the state after ``operation``, or None if it cannot return ``result``, which may be `UNKNOWN`."""

    def _unknown(self, operation: Operation, allowed: str) -> ConfigError:
        return ConfigError(f"operation of {type(self).__name__}", str(operation), allowed)


class _Values(tuple[Any, ...]):
    """A state of users' values, which may lack a hash, as lists and pydantic models do."""

    __slots__ = ()

    def __hash__(self) -> int:
        try:
            return super().__hash__()
        except TypeError:
            return hash(repr(self))  # equal states with other texts only make the search repeat some work


def _if_fits(state: Any, result: Any, expected: Any) -> Any:
    """Return the next ``state`` if the recorded ``result`` is the ``expected`` one or is not known; else None."""
    return state if result is UNKNOWN or result == expected else None


class RegisterModel(Model):
    """One value, at first None: ``read()``, ``write(value)``, and ``swap(old, new)``, which returns whether it did."""

    initial = (None,)
    reads = frozenset({"read"})

    def step(self, state: tuple[Any], operation: Operation, result: Any) -> Any:
        """See `Model.step`."""
        match operation.name, operation.arguments:
            case "read", ():
                return _if_fits(state, result, state[0])
            case "write", (value,):
                return _Values([value])
            case "swap", (old, new):
                return _if_fits(_Values([new]) if state[0] == old else state, result, state[0] == old)
        raise self._unknown(operation, "read(), write(value) or swap(old, new)")


class CounterModel(Model):
    """A number, at first 0: ``read()``, and ``add(by)``, which returns the sum or None."""

    initial = 0
    reads = frozenset({"read"})

    def step(self, state: int, operation: Operation, result: Any) -> Any:
        """See `Model.step`."""
        match operation.name, operation.arguments:
            case "read", ():
                return _if_fits(state, result, state)
            case "add", (by,):
                return _if_fits(state + by, UNKNOWN if result is None else result, state + by)
        raise self._unknown(operation, "read() or add(by)")


class SetModel(Model):
    """A set: ``contains(member)``, ``size()``, ``members()``, and ``add(member)`` and ``remove(member)``.

    The last two return whether the set has changed, or None.
    """

    initial: frozenset[Any] = frozenset()
    reads = frozenset({"contains", "size", "members"})

    def step(self, state: frozenset[Any], operation: Operation, result: Any) -> Any:
        """See `Model.step`."""
        match operation.name, operation.arguments:
            case "contains", (member,):
                return _if_fits(state, result, member in state)
            case "size", ():
                return _if_fits(state, result, len(state))
            case "members", ():
                return _if_fits(state, result if result is UNKNOWN else frozenset(result), state)
            case "add" | "remove", (member,):
                after = state | {member} if operation.name == "add" else state - {member}
                return _if_fits(after, UNKNOWN if result is None else result, after != state)
        raise self._unknown(operation, "add(member), remove(member), contains(member), size() or members()")


class QueueModel(Model):
    """First in, first out: ``put(item)``, and ``take()``, which returns None from an empty queue."""

    def step(self, state: tuple[Any, ...], operation: Operation, result: Any) -> Any:
        """See `Model.step`."""
        match operation.name, operation.arguments:
            case "put", (item,):
                return _Values([*state, item])
            case "take", ():
                return _if_fits(_Values(state[1:]), result, state[0] if state else None)
        raise self._unknown(operation, "put(item) or take()")


class KeyValueModel(Model):
    """A value for each key: ``get()``, ``put(value)``, ``append(text)`` and ``delete()``. Only ``get`` has a result."""

    reads = frozenset({"get"})

    def __init__(self, missing: object = None) -> None:
        """``missing`` is what ``get`` returns for a key without a value."""
        self.initial = _Values([missing])

    def step(self, state: tuple[Any], operation: Operation, result: Any) -> Any:
        """See `Model.step`."""
        match operation.name, operation.arguments:
            case "get", ():
                return _if_fits(state, result, state[0])
            case "put", (value,):
                return _Values([value])
            case "append", (text,):
                return _Values([text if state[0] is None else state[0] + text])
            case "delete", ():
                return self.initial
        raise self._unknown(operation, "get(), put(value), append(text) or delete()")
