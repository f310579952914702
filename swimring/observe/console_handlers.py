"""Find the program's log handlers that write to stdout or stderr, where swimring would write their lines again.

A handler of an unknown kind counts as writing elsewhere. So a mistake here doubles a line, and loses none.
"""

from __future__ import annotations

import copy
import inspect
import logging
import re
import sys
import threading
from functools import lru_cache
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from typing import Any, Final

_DEVICES: Final = frozenset({"/dev/stdout", "/dev/stderr", "/dev/fd/1", "/dev/fd/2"})
_CONSOLE_SINK: Final = re.compile(r"level=(\d+), sink=(?:<stdout>|<stderr>)\)")
"""In the `repr` of loguru's logger, which has no other public list of its sinks."""


def is_console_handler(handler: logging.Handler) -> bool:
    """Return whether ``handler`` itself writes to stdout or stderr."""
    if isinstance(handler, logging.FileHandler):
        return handler.baseFilename in _DEVICES
    if isinstance(handler, logging.StreamHandler):
        stream = handler.stream
    else:
        stream = getattr(getattr(handler, "console", None), "file", None)  # rich
    return stream is not None and stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)


def reaches_console(record: logging.LogRecord, *, without: logging.Handler) -> bool:
    """Return whether a handler other than ``without`` brings ``record`` to the console."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            if handler is not without and record.levelno >= handler.level and _shows(handler, record):
                return True
        logger = logger.parent
    return False


def _shows(handler: logging.Handler, record: logging.LogRecord) -> bool:
    leads_to_console = (
        is_console_handler(handler)
        or any(_shows(target, record) for target in _targets_of(handler, record))
        or _loguru_shows(handler, record)
    )
    return leads_to_console and _passes_filters(handler, record)


def _passes_filters(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return whether the filters of ``handler`` accept ``record`` when the handler itself asks them.

    They get a copy, because a filter may edit its record. They are asked twice, because a filter against repetitions
    accepts only the first question, and then refuses the line itself.
    """
    if not handler.filters:
        return True
    return all(handler.filter(copy.copy(record)) for _ in range(2))


def _targets_of(handler: logging.Handler, record: logging.LogRecord) -> list[logging.Handler]:
    """Return the handlers to which a buffer or a queue passes ``record``."""
    if isinstance(handler, MemoryHandler) and handler.target is not None:
        return [handler.target]
    if isinstance(handler, QueueHandler):
        for thread in threading.enumerate():  # a handler need not refer to the listener of its queue
            listener = getattr(getattr(thread, "_target", None), "__self__", None)
            if isinstance(listener, QueueListener) and listener.queue is handler.queue:
                takes_all = not listener.respect_handler_level
                return [one for one in listener.handlers if takes_all or record.levelno >= one.level]
    return []


def _loguru_shows(handler: logging.Handler, record: logging.LogRecord) -> bool:
    logger = getattr(sys.modules.get("loguru"), "logger", None)
    if logger is None or not _uses_loguru(type(handler).emit):
        return False
    return any(record.levelno >= int(level) for level in _CONSOLE_SINK.findall(repr(logger)))


@lru_cache(maxsize=64)
def _uses_loguru(emit: Any) -> bool:
    """Recognise the ``InterceptHandler`` that each program copies from loguru's manual, under any name."""
    if not inspect.isfunction(emit):
        return False
    used = inspect.getclosurevars(emit)
    kind = type(sys.modules["loguru"].logger)
    uses_logger = any(isinstance(value, kind) for value in (*used.globals.values(), *used.nonlocals.values()))
    return uses_logger or "loguru" in emit.__code__.co_names
