"""Finds out whose code has made a call, so that a simulation can refuse it and name the line that is to blame.

A simulation must not touch the real world. When code opens a real file or starts a real thread, `determinism_guard`
intercepts that function, the *primitive*. But pytest, `logging` and imports use the same functions, and have to go on
working. So the decision depends on the stack, in which each frame has an `Origin` by the path of its file:

    `find_refused_call`       whether to refuse a call, and the innermost line of the user's code that has led to it
    `is_called_by_program`    whether a call gets the simulated time or random numbers, or the real ones
    `find_waiting_call`       the user's line if it is not on the stack, but waits in another task
    `find_start_of_process`   as a last resort, the user's line that has started this simulated process

The searches of the stack go outwards, and stop at ``until``. That is the code of `run_simulation`: the frames beyond it
belong to whatever has started the simulation.
"""

import contextlib
import csv
import enum
import functools
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import CodeType, FrameType
from typing import Final
from weakref import ReferenceType, WeakKeyDictionary, ref

import trio

from swimring._internal.await_frames import await_frames
from swimring._internal.platforms import library_folders

from .task_gate import acting_task, current_host, parent_host, this_thread


class Origin(enum.Enum):
    """The origin of the code of a frame."""

    USER = "tests and services: everything that is none of the following"
    LIBRARY = "installed packages"
    STANDARD = "the standard library, and code made at run time"
    OURS = "swimring and Trio"
    MACHINERY = "code that runs, imports, logs, measures and debugs tests; it is never refused"


@dataclass(frozen=True, slots=True, kw_only=True)
class CallSite:
    """A line of code and the function that it calls.

    Attributes:
        file: the file of the line.
        line: the number of the line.
        function: the function around the line.
        called: the function that the line calls, with the refused primitive if that is another one.
    """

    file: str
    line: int
    function: str
    called: str

    @property
    def origin(self) -> Origin:
        """The origin of the line."""
        return origin_of(self.file)

    def __str__(self) -> str:
        return f"{self.file}:{self.line}, in {self.function}, calls {self.called}"


_OF_TRIO: Final = frozenset({"trio", "trio_util", "outcome", "sniffio", "swimring"})
_OF_TESTS: Final = frozenset(
    {"pytest", "_pytest", "pluggy", "hypothesis", "coverage", "pytest_trio", "pytest_cov", "xdist", "execnet", "rich"}
)
_WITHOUT_HOST: Final = frozenset({"swimring.client.connector", "swimring.observe.tracing"})
"""The modules of swimring that have no `Host` to ask for the time or for chance. They are answered like a library."""
_EXEMPT_MODULES: Final = frozenset(
    {
        "importlib", "logging", "warnings", "traceback", "linecache", "tokenize", "inspect", "pdb", "bdb", "cmd", "gc",
        "zipimport", "zoneinfo", "gettext", "locale", "mimetypes", "encodings", "faulthandler", "trace", "doctest",
    }
)  # fmt: skip
_PARTS_OF_PYDEVD: Final = ("pydevd.", "pydevd_", "_pydevd_", "_pydev_", "pydev_ipython")
"""How the files and folders of pydevd begin, which is the debugger within VS Code, PyCharm and Eclipse."""
_FROZEN_IMPORT: Final = ("<frozen importlib", "<frozen zipimport")
_PACKAGES: Final = ("site-packages", "dist-packages")
_STANDARD: Final = library_folders("stdlib", "platstdlib")
_SWIMRING: Final = f"{Path(__file__).parents[3]}{os.sep}"
_TRIO: Final = f"{Path(trio.__file__).parent}{os.sep}"
# The files that intercept the primitives. Their frames are on the stack of each such call, and say nothing about it.
_WRAPPERS: Final = frozenset(
    str(Path(__file__).with_name(name)) for name in ("determinism_guard.py", "host_answers.py")
)
_REAL_WAITS: Final = frozenset(str(Path(folder, name)) for folder in _STANDARD for name in ("threading.py", "queue.py"))
"""Modules that block until the clock shows a time, which a virtual clock would never do."""
_searched: Final[set[str]] = set()
_installed: Final[dict[Path, str]] = {}
"""The package of each module that was installed into a folder with another name than those of `_PACKAGES`."""


def find_installed_modules() -> None:
    """Find the packages that ``pip install --target`` has put on `sys.path`, by their RECORD files.

    Their paths lack ``site-packages``, so they would pass for the user's code. `origin_of` cannot look this up when it
    is asked, because a simulation may read no files.
    """
    for search_path in {*map(str, sys.path)} - _searched:
        _searched.add(search_path)
        folder = Path(os.path.abspath(search_path))  # noqa: PTH100 - as in a code object, links stay as they are
        if folder.name in _PACKAGES:
            continue
        for record in folder.glob("*.dist-info/RECORD"):
            with contextlib.suppress(OSError, csv.Error):
                rows = csv.reader(record.read_text(encoding="utf-8-sig", errors="replace").splitlines())
                modules = [Path(row[0]) for row in rows if row and row[0].endswith(".py")]
                _installed.update({folder / module: Path(module.parts[0]).stem for module in modules})
                origin_of.cache_clear()


@functools.lru_cache(maxsize=65536)  # each simulation asks about all modules in turn, so they all have to fit
def origin_of(file: str) -> Origin:
    """Return the origin of ``file``, the name of a file in a code object."""
    if file.startswith("<"):
        return Origin.MACHINERY if file.startswith(_FROZEN_IMPORT) else Origin.STANDARD
    if file.startswith(_SWIMRING):
        return Origin.OURS
    if is_of_debugger(file):
        return Origin.MACHINERY
    if Path(file) in _installed:
        return _origin_of_package(_installed[Path(file)])
    parts = Path(file).parts
    for packages in _PACKAGES:
        if packages in parts:
            package = Path(parts[parts.index(packages) + 1]).stem
            return _origin_of_package(package)
    for folder in _STANDARD:
        if file.startswith(folder):
            module = Path(Path(file).relative_to(folder).parts[0]).stem
            return Origin.MACHINERY if module in _EXEMPT_MODULES else Origin.STANDARD
    return Origin.USER


def is_of_debugger(file: str) -> bool:
    """Return whether ``file`` belongs to a debugger, wherever that is installed: an editor brings its own copy."""
    path = Path(file)
    if file.startswith(tuple(_STANDARD)) and path.name in {"bdb.py", "pdb.py"}:
        return True
    return any(part == "debugpy" or part.startswith(_PARTS_OF_PYDEVD) for part in path.parts)


def _origin_of_package(package: str) -> Origin:
    if package in _OF_TRIO:
        return Origin.OURS
    return Origin.MACHINERY if package in _OF_TESTS else Origin.LIBRARY


def _stack(frame: FrameType | None, until: CodeType) -> Iterator[FrameType]:
    """Yield the frames from ``frame`` outwards to the code ``until``.

    The stack of a simulated thread (one of `trio.to_thread`) does not show who wanted the work done. So it is continued
    with the frames that started the thread, and Trio's frames are left out.
    """
    thread = this_thread.simulated
    while frame is not None and frame.f_code is not until:
        if thread is not None and frame.f_code is type(thread).run.__code__:
            yield from thread.callers
            return
        if thread is None or not _is_of_trio(frame):
            yield frame
        frame = frame.f_back


def _is_of_trio(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith(_TRIO) or frame.f_globals.get("__package__") == "outcome"


def callers_of(frame: FrameType, *, until: CodeType) -> list[FrameType]:
    """Return the frames from ``frame`` outwards to the code ``until``, without those of Trio."""
    return [caller for caller in _stack(frame, until) if not _is_of_trio(caller)]


def find_refused_call(start: FrameType | None, primitive: str, *, strict: bool, until: CodeType) -> CallSite | None:
    """Return the call of ``primitive`` to refuse, searching from ``start`` outwards to the code ``until``.

    This is the innermost line of the user's code. Returns None if the machinery of tests made the call, or an import.
    The same goes for calls that a library or Trio makes for its own purposes, unless ``strict``: then the line of the
    library is returned.
    """
    called = primitive
    library = None  # the innermost line outside of the standard library
    user = None  # the innermost line of the user's code. From there on, the search only looks for an import
    for frame in _stack(start, until):
        origin = origin_of(frame.f_code.co_filename)
        if origin is Origin.MACHINERY:
            if user is None or frame.f_code.co_filename.startswith(_FROZEN_IMPORT):
                return None
        elif user is None and origin is not Origin.STANDARD:
            if origin is not Origin.USER and not strict:
                return None
            found = _call_site(frame, called)
            library = library or found
            user = found if origin is Origin.USER else None
        if user is None:
            called = _outer_name(frame, primitive) or called
    # No frame is to blame, as when a thread was started directly on the primitive. So the thread is named.
    if user is None and library is None and this_thread.simulated is not None:
        return CallSite(file="<thread>", line=0, function=this_thread.simulated.name, called=called)
    return user or library


def is_called_by_program(start: FrameType | None, *, until: CodeType) -> bool:
    """Return whether the user's code or a library makes the call in ``start``, and not for an import or a test tool."""
    by_program = False  # whether a frame of the user or of a library has been passed
    by_user = False
    for frame in _stack(start, until):
        file = frame.f_code.co_filename
        if file.startswith(_FROZEN_IMPORT):
            return False
        if not by_user and file not in _WRAPPERS:
            # Generated code, such as the `__init__` of a dataclass, counts as code of its module.
            if file.startswith("<"):
                origin = origin_of(frame.f_globals.get("__file__") or file)
            elif frame.f_globals.get("__name__") in _WITHOUT_HOST:
                origin = Origin.LIBRARY
            else:
                origin = origin_of(file)
            # The real value goes to test tools and to libraries that they call, and to direct calls by swimring, Trio
            # or a blocking wait of the standard library.
            if origin is Origin.MACHINERY:
                return False
            if not by_program and (origin is Origin.OURS or file in _REAL_WAITS):
                return False
            by_user = origin is Origin.USER
            by_program = by_program or origin is not Origin.STANDARD
    return by_program or this_thread.simulated is not None  # as in `start_soon(to_thread.run_sync, time.time)`


_started_by: Final[WeakKeyDictionary[trio.lowlevel.Task, ReferenceType[trio.lowlevel.Task]]] = WeakKeyDictionary()


def note_start(task: trio.lowlevel.Task) -> None:
    """Record the current task as the one that starts ``task``."""
    if trio.lowlevel.in_trio_task():
        _started_by[task] = ref(trio.lowlevel.current_task())


def find_waiting_call(primitive: str) -> CallSite | None:
    """Return the line of the user's code that waits while the current task calls ``primitive`` for it.

    For example, a task of swimring reads a source that a handler sends. Its stack has no line of the user, but the
    stack of the task that started it may. The search ends at the border of a node: the test that started a node does
    not wait for its tasks.
    """
    task = acting_task()
    while task is not None:
        starter = _started_by[task]() if task in _started_by else None
        if starter is None or parent_host(starter) != parent_host(task):
            return None
        found = _find_in(starter, primitive)
        if found is not None:
            return found
        task = starter
    return None


def runs_code_of_user(task: trio.lowlevel.Task) -> bool:
    """Return whether ``task`` waits inside of a function of the user."""
    return any(origin_of(frame.f_code.co_filename) is Origin.USER for frame, _ in await_frames(task))


_processes: Final = trio.lowlevel.RunVar[dict[str | None, CallSite]]("swimring_starts_of_processes")


def note_process(host: str) -> None:
    """Record the line of the user's code that waits for the start of the first process on ``host``."""
    starts = _processes.get({})
    task = trio.lowlevel.current_task()
    _processes.set(starts)
    while host not in starts and task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
        if (found := _find_in(task, "")) is not None:
            starts[host] = found


def find_start_of_process(primitive: str) -> CallSite | None:
    """Return the line of the user's code that has started the current process, in which ``primitive`` is called."""
    found = _processes.get({}).get(current_host()) if trio.lowlevel.in_trio_task() else None
    # `note_process` knew no primitive yet, so `called` may end in empty parentheses.
    return found and replace(found, called=f"{found.called.removesuffix(' ()')}, whose process calls {primitive}")


def _find_in(task: trio.lowlevel.Task, primitive: str) -> CallSite | None:
    """Return the innermost line of the user's code in which ``task`` waits, with the function that this line calls."""
    called = primitive
    for frame, line in reversed(await_frames(task)):
        if origin_of(frame.f_code.co_filename) is Origin.USER:
            return _call_site(frame, called, line=line)
        if origin_of(frame.f_code.co_filename) in {Origin.OURS, Origin.LIBRARY}:
            called = _outer_name(frame, primitive) or called
    return None


def _call_site(frame: FrameType, called: str, *, line: int | None = None) -> CallSite:
    code = frame.f_code
    return CallSite(file=code.co_filename, line=line or frame.f_lineno, function=code.co_qualname, called=called)


def _outer_name(frame: FrameType, primitive: str) -> str | None:
    """Return the name of the function of ``frame``; None for generated code, such as methods of dataclasses."""
    if frame.f_code.co_filename.startswith("<"):
        return None
    return f"{frame.f_globals.get('__name__', '?')}.{frame.f_code.co_qualname} ({primitive})"
