"""What code of a user can raise or return that is hard to catch, to describe or to send."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import trio

from swimring import InvalidRequest, Overloaded
from swimring.errors import StreamReset
from swimring.testing.world.runtime.killed_tasks import raise_cancelled


class BrokenText(RuntimeError):
    def __str__(self):
        return self.never_set


class AnyAttribute(Exception):
    """As the errors of some web clients, which offer the fields of a response as attributes."""

    def __getattr__(self, name):
        return {"status": 500}.get(name)


@dataclass(frozen=True)
class Frozen(Exception):
    status: int


class BadAmount(InvalidRequest):
    """It lacks the fields of its base."""

    def __init__(self, amount):
        self.amount = amount


def stray_cancellation():
    """Return a `trio.Cancelled` for which no scope waits."""
    try:
        raise_cancelled()
    except trio.Cancelled as stray:
        return stray


def caused_by(cause):
    error = ValueError("a bug")
    error.__cause__ = cause
    return error


def its_own_cause():
    error = caused_by(ValueError("its cause"))
    error.__cause__.__cause__ = error
    return error


def recurse():
    return recurse()


class Outcome(NamedTuple):
    make: Callable[[], object]
    """Returns the error to raise, or the result."""
    logged_as: str | None
    """What the log has to name. None for a refusal, which only the caller sees."""


OUTCOMES = {
    "plain": Outcome(lambda: ValueError("a bug"), "ValueError"),
    "stray": Outcome(stray_cancellation, "Cancelled"),
    "stray in a group": Outcome(lambda: BaseExceptionGroup("", [stray_cancellation()]), "Cancelled"),
    "stray and a bug": Outcome(lambda: BaseExceptionGroup("", [stray_cancellation(), ValueError()]), "ValueError"),
    "cancelled by asyncio": Outcome(asyncio.CancelledError, "CancelledError"),
    "sys.exit": Outcome(lambda: SystemExit(3), "SystemExit"),
    "GeneratorExit": Outcome(GeneratorExit, "GeneratorExit"),
    "StopAsyncIteration": Outcome(StopAsyncIteration, "StopAsyncIteration"),
    "recursion": Outcome(recurse, "RecursionError"),
    "broken text": Outcome(BrokenText, "BrokenText"),
    "surrogate": Outcome(lambda: ValueError("caf\udce9"), "ValueError"),
    "huge": Outcome(lambda: ValueError("x " * 1_000_000), "ValueError"),
    "its own cause": Outcome(its_own_cause, "ValueError"),
    "any attribute": Outcome(AnyAttribute, "AnyAttribute"),
    "frozen": Outcome(lambda: Frozen(500), "Frozen"),
    "frozen cause": Outcome(lambda: caused_by(Frozen(500)), "ValueError"),
    "an error as the reason": Outcome(lambda: InvalidRequest(ValueError("no number")), None),
    "text as retry_after": Outcome(lambda: Overloaded("busy", retry_after="30"), None),
    "refusal without fields": Outcome(lambda: BadAmount(-1), None),
    "reset with a wrong code": Outcome(lambda: StreamReset("stop", code=-1), None),
    "unsendable": Outcome(object, ""),
}
