"""Refuse calls inside a simulation whose results differ from run to run, and name the line that makes them.

No single technique catches all of them, so there are three:

- an audit hook for files, sockets and processes;
- functions of the standard library that are replaced during a simulation, also in modules of the user that have
  imported them by name;
- methods of `datetime`, a built-in type, which are replaced in place.

Clocks and random numbers are normally simulated (by `host_answers`), so the guard lets them pass. It refuses them too
if the simulation was started with ``strict=True``, which sets `DeterminismGuard.strict`. The argument ``strict`` of
`DeterminismGuard.ask` means something else: that a function is refused even to libraries.

`guarded` installs all three techniques for one simulation. Each passes the name of the intercepted function, the
*primitive*, to `DeterminismGuard.ask`, which decides by the stack whose call it is.

Two kinds are not caught: functions that were stored elsewhere before the simulation, such as in a default argument, and
calls inside of extension modules.
"""

import _thread
import contextlib
import ctypes
import datetime
import functools
import gc
import os
import random
import socket
import ssl
import sys
import threading
import time
import uuid
import zoneinfo
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any, Final

import trio

from .builtin_redirection import is_builtin
from .call_sites import Origin, origin_of
from .current import current_guard, current_simulation
from .module_state import ModuleFilter
from .refusals import (
    FOR_CLOCK,
    FOR_DICE,
    FOR_FILE,
    FOR_SLEEP,
    FOR_SOCKET,
    FOR_THREAD,
    DeterminismGuard,
    NotRepeatable,
    allow,
)
from .replacements import LikeBuiltin, replace
from .task_gate import this_thread
from .trio_internals import sockets, thread_cache

_CLOCKS: Final = (
    "time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "clock_gettime",
    "clock_gettime_ns", "process_time", "process_time_ns", "thread_time", "thread_time_ns",
)  # fmt: skip
_CONVERSIONS: Final = {"localtime": 0, "gmtime": 0, "ctime": 0, "asctime": 0, "strftime": 1}
"""Functions that read the clock if they get no time, with the position of that argument."""
_LOOKS: Final = ("stat", "lstat", "access", "readlink", "statvfs", "mkfifo", "mknod")
"""Functions that read or change the disk without an audit event."""
_THREADS: Final = ("start_new_thread", "start_new", "start_joinable_thread")
_EVENTS: Final = {
    **dict.fromkeys(["socket.bind", "socket.connect", "socket.sendto", "socket.sendmsg"], FOR_SOCKET),
    **dict.fromkeys(["socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"], FOR_SOCKET),
    **dict.fromkeys(
        ["subprocess.Popen", "os.system", "os.fork", "os.forkpty", "os.posix_spawn", "os.exec"], FOR_THREAD
    ),
    **dict.fromkeys(["open", "os.listdir", "os.scandir", "os.mkdir", "os.remove", "os.rename", "os.rmdir"], FOR_FILE),
    **dict.fromkeys(["os.truncate", "os.link", "os.symlink", "os.utime", "os.chmod", "sqlite3.connect"], FOR_FILE),
    **dict.fromkeys(["os.chdir", "os.chown"], FOR_FILE),
}
"""The audit events that may be refused, each with its advice."""
_READS: Final = frozenset({"open", "os.listdir", "os.scandir"})
"""Libraries may read files. What they write would still be there in the next run, and after a crash."""
_OF_TWO_PATHS: Final = frozenset({"os.rename", "os.link", "os.symlink"})
_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_SOCKET_METHODS: Final = (
    "accept", "recv", "recv_into", "recvfrom", "recvfrom_into", "recvmsg", "recvmsg_into", "send", "sendall",
)  # fmt: skip
"""Methods of a socket that is bound or connected already, which have no audit event."""

_hooked = False


def _required_guard() -> DeterminismGuard:
    guard = current_guard()
    assert guard is not None
    return guard


def note_temporary(folder: Path) -> None:
    """Let the running simulation use ``folder``, which was made for this run alone."""
    _required_guard().temporary.add(_absolute(folder))


def refuse_blocked(frame: FrameType) -> NotRepeatable:
    """See `DeterminismGuard.refuse_blocked`."""
    return _required_guard().refuse_blocked(frame)


def ask(primitive: str, instead: str = FOR_THREAD) -> None:
    """Check whether ``primitive``, by default the start of a thread, may be called.

    Raises:
        NotRepeatable: it may not.
    """
    if (guard := current_guard()) is not None:
        guard.ask(primitive, instead, strict=True)


def is_answering() -> bool:
    """Return whether the caller gets simulated clocks, random numbers and sockets."""
    guard = current_guard()
    return guard is not None and not guard.strict and guard.applies()


@contextlib.contextmanager
def refusing(*, strict: bool) -> Iterator[None]:
    """With ``strict``, let the running simulation refuse clocks, random numbers and sockets within the block."""
    guard = current_guard()
    if guard is None or guard.strict or not strict:
        yield
        return
    guard.strict = True
    try:
        yield
    finally:
        guard.strict = False


@contextlib.contextmanager
def forgetting_refusals() -> Iterator[None]:
    """Let no refusal within the block fail the running simulation."""
    guard = _required_guard()
    caught = guard.caught
    try:
        yield
    finally:
        guard.caught = caught


@contextlib.contextmanager
def guarded(until: CodeType, dates: Callable[[Any], Callable[..., Any]]) -> Iterator[DeterminismGuard]:
    """Check all calls that come from ``until`` within the block; at its end, raise a refusal that was caught.

    ``dates`` returns the function to call in place of a bound `datetime.now`, `utcnow` or `today`.
    """
    _hook_once()
    with contextlib.ExitStack() as undo:
        simulation = current_simulation()
        guard = simulation.guard = DeterminismGuard(until)
        undo.callback(setattr, simulation, "guard", None)
        _watch_functions(undo)
        _watch_methods(undo, guard)
        watch_datetime(undo, dates)
        try:
            yield guard
        except BaseException as error:
            if guard.caught is not None and error is not guard.caught:
                error.add_note(f"first of all, {guard.caught}")
            raise
    if guard.caught is not None:
        raise guard.caught


# ------------------------------------------------------------------------------------------------------ the audit hook


def _hook_once() -> None:
    global _hooked  # noqa: PLW0603 - a hook cannot be removed
    if not _hooked:
        _hooked = True
        sys.addaudithook(_audit)


_AUDITED: Final = frozenset({*_EVENTS, "tempfile.mkstemp", "tempfile.mkdtemp", "socket.__new__"})


def _audit(event: str, args: tuple[Any, ...]) -> None:
    """Check an audit event of Python. Temporary files and new sockets are recorded, for later checks."""
    # This has to come first and be cheap: the checks below look at frames, which raises audit events too.
    if event not in _AUDITED or (guard := current_guard()) is None:
        return
    if event in _EVENTS and (event not in {"open", "sqlite3.connect"} or _is_file(args[0])):
        if event == "socket.getaddrinfo" and not guard.strict and _is_numeric_look_up():
            return
        if event == "sqlite3.connect" and not guard.strict and args[0] in ("", ":memory:"):
            return
        paths = args[:2] if event in _OF_TWO_PATHS else args[:1]
        is_on_disk = _EVENTS[event] is FOR_FILE and event != "os.chdir"  # the working folder would outlast the run
        is_temporary = is_on_disk and (all(map(_is_temporary, paths)) or _is_for_temporary())
        if is_temporary and not guard.strict:
            return
        # The arguments of "open" are the path, the mode and the flags.
        is_reading = event in _READS and not (event == "open" and args[2] & _WRITING)
        guard.ask(event, _EVENTS[event], strict=not (is_reading or is_temporary))
    elif event in {"tempfile.mkstemp", "tempfile.mkdtemp"}:
        guard.temporary.add(_absolute(args[0]))
    elif event == "socket.__new__" and isinstance(args[0], socket.socket):
        guard.sockets.add(args[0])


def _absolute(path: str | bytes | os.PathLike[Any]) -> Path:
    return Path(os.path.abspath(os.fsdecode(path)))  # noqa: PTH100 - `resolve` would look at the disk


def _is_temporary(path: object) -> bool:
    """Return whether ``path``, or a folder around it, was made for this simulation."""
    guard = current_guard()
    if guard is None or not guard.temporary or not isinstance(path, str | bytes | os.PathLike):
        return False
    whole = _absolute(path)
    return not guard.temporary.isdisjoint([whole, *whole.parents])


def _is_for_temporary() -> bool:
    """Return whether `tempfile` makes the call, or a removal of a temporary folder, whose paths are relative."""
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None and frame.f_globals is globals():
        frame = frame.f_back
    while frame is not None and origin_of(frame.f_code.co_filename) is Origin.STANDARD:
        module = frame.f_globals.get("__name__")
        if module == "tempfile":
            return True
        if (module, frame.f_code.co_name) == ("shutil", "rmtree") and _is_temporary(frame.f_locals.get("path")):
            return True
        frame = frame.f_back
    # swimring hands its certificates to `ssl` in a file that lasts for one call.
    return frame is not None and frame.f_globals.get("__name__") == "swimring.certificates.derived_certificates"


def _is_lasting_file(path: object, *_args: object, **_kwargs: object) -> bool:
    return _is_file(path) and not _is_temporary(path) and not _is_for_temporary()


def _is_numeric_look_up() -> bool:
    """Return whether Trio calls `socket.getaddrinfo` only to parse an address, as it does before each look-up."""
    caller = sys._getframe(2).f_back  # noqa: SLF001
    return caller is not None and caller.f_code is trio.socket.getaddrinfo.__code__


def _is_file(path: object) -> bool:
    """Return whether ``path`` names a file whose content may differ from run to run."""
    if not isinstance(path, str | bytes | os.PathLike):
        return False  # a descriptor, whose file was opened before
    name = os.fsdecode(path)
    return name != os.devnull and not name.startswith(zoneinfo.TZPATH)


# ------------------------------------------------------------------------------------------------------- the functions


_identity: Final = object.__hash__
"""A number that no other living object has, like `id`. Each call of `id` would run the audit hook."""


def _watch_functions(undo: contextlib.ExitStack) -> None:
    """Replace functions in their modules, and in modules of the user that have imported them by name."""
    replaced: dict[int, Any] = {}
    originals: dict[int, Any] = {}
    for watched in _watched():
        original = vars(watched.module)[watched.name]
        originals[_identity(original)] = original
        guarding = _guarding(original, watched)
        if is_builtin(original):
            guarding = LikeBuiltin(guarding)
        replaced[_identity(original)] = guarding
        replace(undo, watched.module, watched.name, new=guarding)
    # `replaced` leads from the identity of each original to its wrapper, and `back` the other way.
    back = {_identity(guarding): originals[known] for known, guarding in replaced.items()}
    not_of_user = set(_NOT_OF_USER.select())
    undo.callback(_swap, back, set(map(type, replaced.values())), not_of_user)
    _swap(replaced, set(map(type, originals.values())), not_of_user)
    replace(undo, random.Random, "seed", new=_seeding(random.Random.seed, "random.Random"))
    replace(undo, random, "seed", new=LikeBuiltin(_seeding(random.seed, "random.seed")))


def _watch_methods(undo: contextlib.ExitStack, guard: DeterminismGuard) -> None:
    """Refuse new threads, and the use of threads, processes and sockets that are older than the simulation."""

    def watch(owner: Any, name: str, **options: Any) -> None:
        watched = _Watched(module=owner, name=name, called=f"{owner.__module__}.{owner.__name__}.{name}", **options)
        replace(undo, owner, name, new=_guarding(getattr(owner, name), watched))

    def is_older(own: Any, *_args: object, **_kwargs: object) -> bool:
        # A socket of Trio has the real one in `_sock`.
        return getattr(own, "_sock", own) not in guard.sockets

    watch(threading.Thread, "start", instead=FOR_THREAD, strict=True)
    watch(thread_cache.ThreadCache, "start_thread_soon", instead=FOR_THREAD, strict=True)
    for executor in (ThreadPoolExecutor, ProcessPoolExecutor):
        watch(executor, "submit", instead=FOR_THREAD, strict=True)
    methods = [(socket.socket, name) for name in _SOCKET_METHODS if hasattr(socket.socket, name)]
    methods += [(ssl.SSLSocket, "read"), (ssl.SSLSocket, "send"), (sockets._SocketType, "_nonblocking_helper")]  # noqa: SLF001
    for owner, name in methods:
        watch(owner, name, instead=FOR_SOCKET, strict=True, matters=is_older)


def _is_of_user(module: object) -> bool:
    file = getattr(module, "__dict__", {}).get("__file__")  # entries can be None, which forbids an import
    return isinstance(file, str) and origin_of(file) is Origin.USER


_NOT_OF_USER: Final = ModuleFilter(lambda module: not _is_of_user(module))


def _swap(others: dict[int, Any], kinds: set[type], spared: set[str]) -> None:
    """In all modules but the ``spared`` ones, replace each global of a type in ``kinds`` by its value in ``others``."""
    modules = sys.modules.copy()
    for module in modules.keys() - spared:
        names = getattr(modules[module], "__dict__", {})
        # A list of the items would make a tuple for each name, and so many objects start garbage collections.
        for name, value in names.copy().items():
            if type(value) in kinds and _identity(value) in others:
                names[name] = others[_identity(value)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Watched:
    """A function that is replaced by a wrapper which asks the guard first.

    ``instead``, ``strict`` and ``forgiving`` are passed to `DeterminismGuard.ask`. A ``simulated`` function has a
    repeatable replacement, so only a strict guard checks it. ``matters`` returns whether a call with these arguments is
    checked at all. ``called`` is the name in the error, if that is not ``module.name``.
    """

    module: ModuleType
    name: str
    instead: str
    strict: bool = False
    forgiving: bool = False
    simulated: bool = False
    matters: Callable[..., bool] = lambda *_args, **_kwargs: True
    called: str = ""


def _watched() -> Iterator[_Watched]:
    for each in _all_watched():
        if hasattr(each.module, each.name):  # some systems and versions lack some of them
            yield each


def _all_watched() -> Iterator[_Watched]:
    for name in _CLOCKS:
        yield _Watched(module=time, name=name, instead=FOR_CLOCK, simulated=not name.startswith(("process", "thread")))
    yield _Watched(module=os, name="times", instead=FOR_CLOCK)
    for name, position in _CONVERSIONS.items():
        yield _Watched(
            module=time, name=name, instead=FOR_CLOCK, simulated=True, matters=functools.partial(_lacks, position)
        )
    yield _Watched(module=time, name="sleep", instead=FOR_SLEEP, matters=lambda _: this_thread.simulated is None)
    for module, name in ((os, "urandom"), (os, "getrandom"), (random, "_urandom"), (uuid, "uuid1"), (uuid, "uuid4")):
        yield _Watched(module=module, name=name, instead=FOR_DICE, simulated=name != "uuid1")
    for name in _LOOKS:
        yield _Watched(module=os, name=name, instead=FOR_FILE, matters=_is_lasting_file)
    for module, name in ((socket, "socketpair"), (os, "pipe"), (os, "pipe2")):
        yield _Watched(module=module, name=name, instead=FOR_SOCKET, strict=True, forgiving=True)
    for name in _THREADS:
        yield _Watched(module=_thread, name=name, instead=FOR_THREAD, strict=True)


def _lacks(position: int, *args: Any) -> bool:
    """Return whether the argument at ``position`` is missing or None."""
    return len(args) <= position or args[position] is None


def _guarding(original: Callable[..., Any], watched: _Watched) -> Callable[..., Any]:
    called = watched.called or f"{watched.module.__name__}.{watched.name}"
    perform = functools.partial(_make_pair, original) if watched.name == "socketpair" else original

    @functools.wraps(original)
    def guarding(*args: Any, **kwargs: Any) -> Any:
        guard = current_guard()
        if guard is not None and (guard.strict or not watched.simulated) and watched.matters(*args, **kwargs):
            guard.ask(called, watched.instead, strict=watched.strict, forgiving=watched.forgiving)
        return perform(*args, **kwargs)

    return guarding


def _make_pair(socketpair: Callable[..., tuple[socket.socket, ...]], *args: Any, **kwargs: Any) -> object:
    """Make a pair of sockets that the guard has permitted, such as the one that wakes Trio's loop."""
    with allow("without the system call, Python binds, connects and accepts"):
        pair = socketpair(*args, **kwargs)
    if (guard := current_guard()) is not None:
        for end in pair:  # on Windows an accepted socket raises no audit event
            guard.sockets.add(end)
    return pair


def _seeding(original: Callable[..., None], primitive: str) -> Callable[..., None]:
    """Wrap a function that takes its seed from the operating system if it gets none."""

    @functools.wraps(original)
    def seed(*args: Any, **kwargs: Any) -> None:
        given = [*args, *kwargs.values()]
        guard = current_guard()
        if (
            guard is not None
            and guard.strict
            and all(each is None or isinstance(each, random.Random) for each in given)
        ):
            guard.ask(f"{primitive} without a seed", FOR_DICE, strict=False)
        original(*args, **kwargs)

    return seed


# ------------------------------------------------------------------------------------------------------------ datetime


def watch_datetime(undo: contextlib.ExitStack, dates: Callable[[Any], Callable[..., Any]]) -> None:
    """Replace `now`, `utcnow` and `today` in the types, because `isinstance` would not accept a replaced type."""
    for owner, name in (datetime.datetime, "now"), (datetime.datetime, "utcnow"), (datetime.date, "today"):
        original = vars(owner)[name]

        def guarding(cls: type, /, *args: Any, _original: Any = original, _name: str = name, **kwargs: Any) -> Any:
            if (guard := current_guard()) is not None and guard.strict:
                guard.ask(f"datetime.{cls.__name__}.{_name}", FOR_CLOCK, strict=False)
            return dates(_original.__get__(None, cls))(*args, **kwargs)

        undo.callback(_set_attribute, owner, name, original)
        _set_attribute(owner, name, classmethod(guarding))


def _set_attribute(owner: type, name: str, value: object) -> None:
    gc.get_referents(vars(owner))[0][name] = value  # the dictionary behind the read-only view, in CPython
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))
