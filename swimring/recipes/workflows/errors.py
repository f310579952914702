"""The errors of workflow runs, and helpers that rebuild a stored error or describe one for an operator."""

import traceback
from collections.abc import Iterable
from contextlib import suppress
from pathlib import PurePath
from types import FrameType
from typing import Final

from swimring import Endpoint, HandlerFailed, Service, SwimringError
from swimring.service.recipe_interface import with_foreign_text

from .pending import Outcome

_MAX_TEXT: Final = 400


class NoSuchRun(SwimringError, LookupError):
    """No run has this id, or the run belongs to another user. Nothing was changed."""

    _swimring_status = 404  # of generated routes, which answer other declared errors with 409


class RunExists(SwimringError):
    """A run with this id was started with another workflow or other arguments. It goes on unchanged."""


class RunCancelled(SwimringError):
    """`Workflows.cancel` was called. `WorkflowRun.sleep` or `WorkflowRun.wait` raises it, once."""


class RunFailed(SwimringError):
    """The workflow raised an error that its service does not declare. `Workflows.retry` continues the run."""


class Stuck(Exception):
    """The run cannot go on without an operator. The workflow never sees this error, so it compensates nothing."""


def rebuild_error(declaring: Service | Endpoint[..., object], outcome: Outcome) -> Exception | None:
    """Return the error that was stored as ``outcome``; None if this program cannot create it."""
    name = outcome.error
    # Use the code that rebuilds the declared error of a remote handler. It returns ``failed`` itself if it cannot.
    failed = HandlerFailed(type_name=name, message="", declared=(name, outcome.value))
    error = declaring.errors.rebuild(failed)
    if error is not failed:
        error.__cause__ = None
        return error if outcome.is_worded else with_foreign_text(error)
    if name == RunCancelled.__name__:  # an operator may cancel a call of a service that knows nothing of workflows
        return RunCancelled()
    return None


def describe_error(error: BaseException, *, module: str = "") -> str:
    """Return a short text for ``error``, with the line at which it left the package of ``module``."""
    text = type(error).__name__
    with suppress(Exception):  # `__str__` is code of the application
        text = f"{text}: {error}".removesuffix(": ")[:_MAX_TEXT]
    text = text.encode(errors="backslashreplace").decode()  # it may name a file whose name is not UTF-8
    line = find_line(traceback.walk_tb(error.__traceback__), module)
    return f"{text} (raised at {line})" if line else text


def find_line(frames: Iterable[tuple[FrameType, int]], module: str) -> str:
    """Return the innermost of ``frames`` in the package of ``module``, such as ``shop.py:31``; else an empty text."""
    package = module.partition(".")[0]
    found = ""
    for frame, line in frames:
        if str(frame.f_globals.get("__name__")).partition(".")[0] == package:
            found = f"{PurePath(frame.f_code.co_filename).name}:{line}"
    return found
