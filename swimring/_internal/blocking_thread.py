"""Lets a recipe recognise two blocks of one thread, although the blocking client opens each in a task of its own."""

from contextvars import ContextVar
from typing import Final

BLOCKING_THREAD: Final = ContextVar[object]("swimring blocking thread", default=None)
"""The thread for which the current task opens a block; None in async programs."""
