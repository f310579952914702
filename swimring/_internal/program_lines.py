"""Finds the line of the program in a stack, most of whose frames are those of swimring, Trio and other libraries."""

import sys
import traceback
from collections.abc import Iterable
from pathlib import PurePath
from types import FrameType
from typing import Final

_FRAMEWORK: Final = ("trio", "outcome", "swimring")
_APPLICATIONS: Final = ("swimring.cli.demo", "swimring.cli.bench", "swimring.admin.bench")
"""The parts of swimring that count as the program's code, because they are example services."""
_LONGEST_TEXT: Final = 300


def is_framework(frame: FrameType) -> bool:
    """Return whether ``frame`` runs code of swimring or Trio."""
    return is_framework_module(str(frame.f_globals.get("__name__", "")))


def is_framework_module(module: str) -> bool:
    """Return whether the module of this name is one of swimring or Trio."""
    return module.partition(".")[0] in _FRAMEWORK and not module.startswith(_APPLICATIONS)


def innermost_line(stack: Iterable[tuple[FrameType, int]]) -> str | None:
    """Return the innermost line of the program. That of an installed library says less, and counts only without one."""
    frames = [(frame, line) for frame, line in stack if not is_framework(frame)]
    if not frames:
        return None
    own = [(frame, line) for frame, line in frames if not _is_of_library(frame)]
    frame, line = (own or frames)[-1]
    return sendable(f"{frame.f_code.co_qualname} ({PurePath(frame.f_code.co_filename).name}:{line})")


def line_of_error(error: BaseException) -> str | None:
    """Return the innermost line of the program that ``error`` has passed."""
    return innermost_line(traceback.walk_tb(error.__traceback__))


def sendable(text: str) -> str:
    """Return the beginning of a text from the program, in a form that can be encoded."""
    return text[:_LONGEST_TEXT].encode(errors="backslashreplace").decode()


def _is_of_library(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package in sys.stdlib_module_names or "site-packages" in frame.f_code.co_filename
