"""Keeps a line of swimring's log from appearing twice on the console, if the program has its own log handlers.

``swimring run`` adds a handler that writes to stderr. The program, or a library, may have one too. So for each record,
`leave_to_program` looks whether one of the program's handlers leads to stdout or stderr, also through a queue, a buffer
or loguru. A handler of an unknown kind counts as writing elsewhere. So a mistake here doubles a line, and loses none.

Such a handler may have a filter that refuses the record. A filter may count or sample its records, so swimring must not
call it on trial. It leaves the line to the program's handlers, watches their verdicts, and writes the line itself when
the last of them has refused it.
"""

import inspect
import logging
import re
import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from itertools import takewhile
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from typing import Any, Final

from swimring._internal.fallbacks import note_fallback

_DEVICES: Final = frozenset({"/dev/stdout", "/dev/stderr", "/dev/fd/1", "/dev/fd/2"})
_CONSOLE_SINK: Final = re.compile(r"level=(\d+), sink=(?:<stdout>|<stderr>)\)")
"""In the `repr` of loguru's logger, which has no other public list of its sinks."""
_MAX_REFUSALS: Final = 1024

_Path = tuple[logging.Handler, ...]
"""A handler of a logger, and those behind it, up to one that writes to the console."""


class OwnFilter(logging.Filter):
    """The base of the filter by which swimring's handler is recognised."""


def is_own_handler(handler: logging.Handler) -> bool:
    """Return whether ``handler`` is the one of swimring."""
    return any(isinstance(log_filter, OwnFilter) for log_filter in handler.filters)


def leads_to_own_handler(handler: logging.Handler) -> bool:
    """Return whether ``handler`` is the one of swimring, or a queue or a buffer in front of it."""
    return is_own_handler(handler) or any(map(leads_to_own_handler, _targets_of(handler, logging.CRITICAL)))


def is_console_handler(handler: logging.Handler) -> bool:
    """Return whether ``handler`` itself writes to stdout or stderr."""
    if isinstance(handler, logging.FileHandler):
        return handler.baseFilename in _DEVICES
    if isinstance(handler, logging.StreamHandler):
        stream = handler.stream
    else:
        stream = getattr(getattr(handler, "console", None), "file", None)  # rich
    return stream is not None and stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)


def leave_to_program(record: logging.LogRecord, *, write: Callable[[logging.LogRecord], None]) -> bool:
    """Return whether a handler of the program will write ``record`` to the console, so that swimring must not.

    If the filters of all those handlers refuse the record after all, ``write`` is called with it then.
    """
    is_left = False
    for path in _paths_to_console(record):
        # Wrap each filter on the way once, so that it reports its refusals from now on.
        unwatched = [handler for handler in path if handler.filters and not isinstance(handler.filter, _WatchedFilter)]
        for handler in unwatched:
            handler.filter = _WatchedFilter(handler, write)  # type: ignore[method-assign]
        # A handler that comes before swimring's has seen this record already, before its filter was watched. Had it
        # accepted the record, it would have formatted it, which sets `record.message`. If another handler has set
        # that, this one refusal goes unnoticed.
        has_run_unwatched = path[0] in unwatched and path[0] not in _later_handlers()
        is_left |= hasattr(record, "message") or not has_run_unwatched
    return is_left


def _later_handlers() -> list[logging.Handler]:
    """Return the handlers that get a record after the one of swimring, which is on the root logger."""
    return list(takewhile(lambda handler: not is_own_handler(handler), reversed(logging.getLogger().handlers)))


class _WatchedFilter:
    """Takes the place of the method ``filter`` of one handler, and changes none of its verdicts."""

    def __init__(self, handler: logging.Handler, write: Callable[[logging.LogRecord], None]) -> None:
        self._handler = handler
        self._filter = handler.filter
        self._write = write
        self.refused = deque[object](maxlen=_MAX_REFUSALS)
        """The latest records that the filter has refused, each as its `_identity`."""

    def __call__(self, record: logging.LogRecord) -> Any:
        verdict = self._filter(record)
        if not verdict:
            self.refused.appendleft(_identity(record))
            paths = _paths_to_console(record)
            # If swimring has left the line to this handler, and every path has now refused it, nobody else will write
            # it.
            was_left = any(self._handler in path for path in paths)
            if was_left and all(_is_refused(record, path) for path in paths):
                self._write(record)
        return verdict


def _identity(record: logging.LogRecord) -> object:
    """Return what a record shares with the copy that a queue makes of it."""
    return record.created, record.thread, record.name, record.lineno


def _is_refused(record: logging.LogRecord, path: _Path) -> bool:
    for handler in path:
        if isinstance(handler.filter, _WatchedFilter) and _identity(record) in handler.filter.refused:
            return True
    return False


def _paths_to_console(record: logging.LogRecord) -> list[_Path]:
    """Return the program's ways to the console, whatever their filters say; none if the root logger gets no record."""
    paths: list[_Path] = []
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        if logger.parent is not None and not logger.propagate:
            return []
        for handler in logger.handlers:
            if record.levelno >= handler.level:
                paths += _paths_from(handler, record)
        logger = logger.parent
    return paths


def _paths_from(handler: logging.Handler, record: logging.LogRecord) -> list[_Path]:
    if is_own_handler(handler):  # also behind a queue of the program, or it would leave each line to itself
        return []
    if is_console_handler(handler) or _loguru_shows(handler, record):
        return [(handler,)]
    targets = _targets_of(handler, record.levelno)
    return [(handler, *rest) for target in targets for rest in _paths_from(target, record)]


def _targets_of(handler: logging.Handler, level: int) -> list[logging.Handler]:
    """Return the handlers to which a buffer or a queue passes a record of ``level``."""
    if isinstance(handler, MemoryHandler) and handler.target is not None:
        return [handler.target]
    if isinstance(handler, QueueHandler):
        if not hasattr(threading.main_thread(), "_target"):
            note_fallback("Python", "log lines that pass a queue may be written twice")
        # A handler need not refer to the listener of its queue. But the listener's thread runs one of its methods.
        for thread in threading.enumerate():
            listener = getattr(getattr(thread, "_target", None), "__self__", None)
            if isinstance(listener, QueueListener) and listener.queue is handler.queue:
                takes_all = not listener.respect_handler_level
                return [target for target in listener.handlers if takes_all or level >= target.level]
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
