"""Writes a value first and checks it afterwards, so that a state which has not changed runs no validator.

Only its encoding shows whether a state has changed, and a second encoding for the checks would slow every write. So a
``dump`` hands each costly check to `current_checks`, which usually runs it at once. A `Draft` queues it instead.

A check gets a value and its wire value. It raises, or returns None if the wire value stands, or returns a *correction*
for its ``dump``, such as the note of a field that a constructor would change. A *rule* tests the value. A *read-back*
loads the wire value as a reader would.

Invariant: a draft becomes the result only if each check returns None. Otherwise the value is written again with its
checks in place, since an error or a correction matters to the parts around it: a union may try its next member.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .work_bound import bounded

if TYPE_CHECKING:
    from .validator import Convert, Validator

Check: TypeAlias = Callable[[Any, Any], Any]
_Job: TypeAlias = tuple[Check, Any, Any]
"""A check and its two arguments. As one tuple, they are queued without a call of Python code."""


class _AtOnce:
    """Runs each check in its place, unless its result for that object is known."""

    def __init__(self, known: dict[tuple[Check, int], object]) -> None:
        self._known = known

    def read_back(self, job: _Job) -> Any:
        check, value, wire = job
        if self._known and (check, id(value)) in self._known:
            return self._known[check, id(value)]
        return check(value, wire)

    test_rule = read_back


class Draft:
    """The wire value of one value, with the checks that it has yet to pass."""

    def __init__(self, validator: Validator, value: object) -> None:
        """Write ``value``. Raises as ``dump``, but perhaps with another error than the checks would find first."""
        self._validator = validator
        self._value = value
        self._rules: list[_Job] = []
        self._read_backs: list[_Job] = []
        self.test_rule: Callable[[_Job], Any] = self._rules.append
        self.read_back: Callable[[_Job], Any] = self._read_backs.append
        self.classes: list[type] = []
        """The classes on which a read-back depends, and which `wire` does not show."""
        self.wire = _with(current_checks, self, validator.dump, value)

    def drop_read_backs(self) -> None:
        """Keep only the rules, for a value that has just been loaded from the same wire value."""
        self._read_backs.clear()

    def finish(self) -> bool:
        """Run the checks, and make `wire` the result of ``dump``, or raise as that. Return if it may have changed."""
        if not (self._rules or self._read_backs):
            return False
        try:
            if self._validator.may_backtrack:  # the bound has to see all the work of a reader
                known = bounded(self._run_checks)(self._value)
            else:
                known = _with(rebuilt_objects, {}, self._run_checks, self._value)
        except Exception:  # noqa: BLE001 - `dump` raises it again, with its path
            known = {}
        if known is None:
            return not self._validator.dumps_copy  # a validator can change an untyped part in place
        self.wire = _with(current_checks, _AtOnce(known), self._validator.dump, self._value)
        return True

    def _run_checks(self, _whole: object) -> dict[tuple[Check, int], object] | None:
        """Return the results up to the first correction, which later read-backs have to see; None without one."""
        jobs = self._rules + self._read_backs
        for number, (check, value, wire) in enumerate(jobs):
            if (correction := check(value, wire)) is not None:
                passed = {(earlier, id(part)): None for earlier, part, _ in jobs[:number]}
                return {**passed, (check, id(value)): correction}
        return None


_USUAL: Final = _AtOnce({})
current_checks: Final[ContextVar[_AtOnce | Draft]] = ContextVar("current_checks", default=_USUAL)
rebuilt_objects: Final[ContextVar[dict[object, Any] | None]] = ContextVar("rebuilt_objects", default=None)
"""While a draft is checked: the objects that read-backs have made, for the read-backs of the objects around them."""


def reading_back(dump: Convert, check: Callable[[Any, Any], None]) -> Convert:
    """Return ``dump`` with a read-back that depends on the wire value and on the class of the value."""

    def dump_and_check(value: object) -> object:
        wire = dump(value)
        checks = current_checks.get()
        if isinstance(checks, Draft):
            checks.classes.append(type(value))
        checks.read_back((check, value, wire))
        return wire

    return dump_and_check


def _with(variable: ContextVar[Any], setting: object, convert: Convert, value: object) -> Any:
    token = variable.set(setting)
    try:
        return convert(value)
    finally:
        variable.reset(token)
