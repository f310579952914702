"""The hooks that only swimring's own observers have, so that the public ones of `Instrument` keep their meaning.

An observer takes one by defining a method of the function's name. A node passes the constant to `Instruments.notify`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from .call_timing import TimedCall


def _call_timed(
    observer: object, ns: str, cmd: str, kind: str | None, seconds: float, describe: Callable[[], TimedCall]
) -> None:
    """The same event as ``handler_finished``, outside the namespace ``swimring``. Having it makes the node time phases.

    ``kind`` is as in ``error_classified``, or None. ``describe`` returns the details, which few calls are worth.
    """


def _middleware_started(observer: object) -> None:
    """The middleware of a timed call begins in this context, before the span of its handler."""


CALL_TIMED: Final = _call_timed
MIDDLEWARE_STARTED: Final = _middleware_started
