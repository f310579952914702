"""A client belongs to the event loop that has opened it. On another one, nothing would wake a call."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

import anyio

from swimring.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

_ADVICE: Final = "open one with connect() in each event loop, or share one from connect_blocking() among threads"


def same_loop_check(check_open: Callable[[], None]) -> Callable[[], None]:
    """Return a function that raises `ConfigError` on any event loop but the running one, after ``check_open``."""
    # Each call runs the check, and anyio's `current_token` would look for the running library each time.
    if anyio.get_cancelled_exc_class().__module__.partition(".")[0] == "trio":
        current_loop = sys.modules["trio"].lowlevel.current_trio_token
    else:
        current_loop = sys.modules["asyncio"].get_running_loop
    own = current_loop()

    def check() -> None:
        try:
            is_foreign = current_loop() is not own
        except RuntimeError:
            is_foreign = _is_in_event_loop()  # a thread without one may prepare `mesh.open(...)` for a portal
        if is_foreign:
            check_open()
            raise ConfigError("event loop", "not the one that has opened this client", _ADVICE)

    return check


def _is_in_event_loop() -> bool:
    try:
        anyio.current_time()
    except RuntimeError:
        return False
    return True
