"""Signals in a process that has a parent and children.

One request to stop often arrives twice. systemd or a terminal signals every process of a group, and a parent such as
``uv run`` or ``timeout`` also passes its own signal on. The second one is an *echo*, and must not force the stop.

A forked child inherits the handlers of signals, but not the event loop that they wake. It would ignore `terminate()`,
so it gets back the handlers that swimring has replaced.
"""

import _thread
import math
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType
from typing import Any, Final, NamedTuple

ECHO_WITHIN: Final = 1.0
"""Seconds in which a further signal of the same kind is an echo."""
CTRL_C_ECHO_WITHIN: Final = 0.1
"""The same for a SIGINT that may come from a keyboard. A person needs longer to press Ctrl-C again."""


class SignalEchoes:
    """Distinguishes a further request from an echo."""

    def __init__(self, *, supervised: bool = False) -> None:
        """``supervised`` is whether this process is a worker, which no Ctrl-C of a terminal reaches."""
        self._windows: dict[int, float] = {signal.SIGTERM: ECHO_WITHIN, signal.SIGINT: CTRL_C_ECHO_WITHIN}
        # Without a terminal, `uv run` passes SIGINT on, but only after 0.2 s.
        has_late_echoes = "UV" in os.environ and not os.isatty(0)
        if supervised or has_late_echoes:
            self._windows[signal.SIGINT] = ECHO_WITHIN
        self._echo_until: dict[int, float] = {}

    def is_echo(self, number: int, *, now: float) -> bool:
        """Record a SIGINT or SIGTERM, and return whether it repeats the last one of its kind."""
        if now < self._echo_until.get(number, -math.inf):
            return True
        self._echo_until[number] = now + self._windows[number]
        return False


class _Replacement(NamedTuple):
    number: int
    earlier: Any
    ours: Any


_replacements: Final[list[_Replacement]] = []
"""The handlers that swimring has installed, the oldest first."""
_masks: Final[dict[int, set[int]]] = {}
"""For each thread that is forking, the signals that it had blocked before."""


def handle_signal(number: int, handler: Callable[[int, FrameType | None], object]) -> AbstractContextManager[None]:
    """Call ``handler`` for a signal while the block runs, but not in forked children."""
    return not_in_forked_children(number, _installed(number, handler))


@contextmanager
def _installed(number: int, handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
    earlier = signal.signal(number, handler)
    try:
        yield
    finally:
        if signal.getsignal(number) is handler:  # else the program has installed its own meanwhile
            signal.signal(number, earlier)


@contextmanager
def not_in_forked_children[T](number: int, receiver: AbstractContextManager[T]) -> Iterator[T]:
    """Enter ``receiver``, which installs a handler for a signal. Children that are forked meanwhile do not get it."""
    earlier = signal.getsignal(number)
    if number == signal.SIGINT and getattr(earlier, "__module__", "").startswith("trio."):
        earlier = signal.default_int_handler  # that of `trio.run` needs the event loop, too
    with receiver as entered:
        replacement = _Replacement(number, earlier, signal.getsignal(number))
        _replacements.append(replacement)
        try:
            yield entered
        finally:
            _replacements.remove(replacement)


def _block_before_fork() -> None:
    """Keep signals pending. Python drops those that a child receives before its functions for forks have run."""
    if numbers := [replacement.number for replacement in _replacements]:
        _masks[_thread.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock_after_fork() -> None:
    if (mask := _masks.pop(_thread.get_ident(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _restore_in_child() -> None:
    for number, earlier, ours in reversed(_replacements):
        if signal.getsignal(number) is ours:
            signal.signal(number, earlier or signal.SIG_DFL)  # None stands for a handler in C
    _unblock_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_before_fork, after_in_parent=_unblock_after_fork, after_in_child=_restore_in_child
    )
