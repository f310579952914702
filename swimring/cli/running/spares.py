"""A *spare* is a process that has imported swimring, and waits before it imports the user's program.

Imports take most of the time of a start. So ``swimring dev --reload`` starts the processes of the next reload while the
user edits. A spare has no port and no code of the user, and it ends when the channel to its parent does.

A spare must run the code that a new process would run. An upgrade of a package during the wait breaks that, so the
parent asks before it gives up a node for the spare:

    parent                    spare
    `Spare.confirm`    -->    looks at the files that it has imported, and ends if one has changed
                       <--    answers
    `Spare.release`    -->    imports the program, and goes on as any other process
"""

import importlib
import os
import site
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, override

import trio

from swimring.net import SystemHost
from swimring.net.platforms import channel_to_parent
from swimring.node import NodeProcess

_VARIABLE: Final = "_SWIMRING_DEV_SPARE"
"""Makes a process a spare. Its value is the time of the start, in milliseconds since 1970."""
_BYTE: Final = b"!"
"""Each of the three messages."""
_WEB_LIBRARIES: Final = ("fastapi", "httptools", "wsproto")
"""swimring's own web server is imported later, so that it gets what the program patches in these libraries."""
_WEB_VARIABLES: Final = ("FASTAPI_", "OTEL_", "PYDANTIC_")
"""Prefixes of the settings of FastAPI and its dependencies. Some, such as ``OTEL_PROPAGATORS``, are read at import."""
_WEB_PACKAGES: Final = ("fastapi", "starlette", "wsproto")
"""Packages in which any attribute may be a setting that another module copies when it is imported."""
ALTERS_IMPORTS: Final = 79
"""The exit status of the spare in which `load_check` imports the program, if that alters what `WebImports` records.

The program then patches or configures the web libraries. In a spare, which has imported them already, that comes too
late. So the parent runs this program in new processes.
"""


# ------------------------------------------------------------------------------------------------------- the parent


class Spare(NodeProcess):
    """A process whose command calls `wait_if_spare`."""

    def __init__(
        self,
        label: str,
        command: Sequence[str],
        *,
        on_line: Callable[[str, str], None],
        environment: Mapping[str, str],
        descriptors: Collection[int] = (),
    ) -> None:
        variables = {**environment, _VARIABLE: str(SystemHost().wall_ms())}
        super().__init__(label, command, on_line=on_line, environment=variables, setup=_BYTE, descriptors=descriptors)
        self._asked = trio.Event()
        self._answered_or_ended = trio.Event()
        self._released = trio.Event()

    @override
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start the process and return when it has ended."""
        try:
            await super().run(task_status=task_status)
        finally:
            self._answered_or_ended.set()

    async def confirm(self) -> bool:
        """Wait until the process has made its imports, and return whether it can be released. If not, it has ended."""
        self._asked.set()
        await self._answered_or_ended.wait()
        return self.running

    def release(self) -> None:
        """Let a confirmed spare import the program."""
        self._released.set()

    @override
    async def _exchange(self, channel: trio.SocketStream) -> None:
        await self._asked.wait()
        with suppress(trio.BrokenResourceError):  # the process has ended, which `run` reports
            await channel.send_all(_BYTE)
            if await channel.receive_some():
                self._answered_or_ended.set()
                await self._released.wait()
                # The base class sends `setup`, the byte that releases the process, and then waits for its node.
                await super()._exchange(channel)


# -------------------------------------------------------------------------------------------------------- the child


def wait_if_spare(*, for_web: bool) -> bool:
    """In a spare, block until the parent releases it. Return whether this is one.

    ``for_web`` is whether the program will need FastAPI.

    Raises:
        SystemExit: the parent has ended, or the imports are out of date.
    """
    if (started_ms := os.environ.pop(_VARIABLE, None)) is None:
        return False
    if for_web:
        with suppress(ImportError):  # the import at its usual place reports a missing extra
            for library in _WEB_LIBRARIES:
                importlib.import_module(library)
    sources = _sources_of_imports()
    _wait_for_parent()
    if any(_has_changed(source, since=int(started_ms) / 1000) for source in sources):
        raise SystemExit(0)
    with suppress(ConnectionError):  # the next wait notices that the parent has ended
        channel_to_parent().sendall(_BYTE)
    _wait_for_parent()
    importlib.invalidate_caches()  # Python has listed the folders before the user added a module
    return True


class WebImports:
    """A record of all that the web libraries may have read when a spare imported them.

    A program can set a variable, or patch Starlette, before it imports FastAPI. In a spare, FastAPI has long taken the
    original by ``from starlette.responses import JSONResponse``, so the patch would work only until the first reload.
    """

    def __init__(self) -> None:
        self._variables = _web_variables()
        self._bindings = [(names, dict(names)) for names in _web_namespaces()]
        """Each namespace of which any change counts, with a copy of it."""
        libraries = [module for name, module in sys.modules.copy().items() if not name.startswith(("sys", "swimring"))]
        for names in (getattr(module, "__dict__", {}) for module in libraries):
            # In other modules only functions and classes count, since their caches and flags change all the time.
            self._bindings.append((names, {name: value for name, value in names.items() if callable(value)}))

    def have_changed(self) -> bool:
        """Return whether a variable has changed since, or a name refers to another object."""
        is_rebound = any(
            names.get(name) is not value for names, recorded in self._bindings for name, value in recorded.items()
        )
        return is_rebound or _web_variables() != self._variables


def _web_variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(_WEB_VARIABLES)}


def _web_namespaces() -> Iterator[Mapping[str, object]]:
    """Yield the table of modules, and the attributes of the modules and classes of the web packages."""
    yield sys.modules
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in _WEB_PACKAGES:
            yield vars(module)
            classes = [value for value in vars(module).values() if isinstance(value, type)]
            # A pydantic model is left out, because pydantic changes its attributes when it is first used.
            yield from (vars(kind) for kind in classes if kind.__module__ == name and not hasattr(kind, "model_config"))


def _wait_for_parent() -> None:
    with suppress(ConnectionError):
        if channel_to_parent().recv(len(_BYTE)):
            return
    raise SystemExit(0)


def _sources_of_imports() -> list[Path]:
    """Return the files of all modules, and the folders that change when a package is installed."""
    files = [getattr(module, "__dict__", {}).get("__file__") for module in sys.modules.copy().values()]
    paths = [Path(name) for name in (*files, *site.getsitepackages(), site.getusersitepackages()) if name]
    return [path for path in paths if os.access(path, os.F_OK)]


def _has_changed(path: Path, *, since: float) -> bool:
    try:
        status = path.stat()
    except OSError:
        return True
    return max(status.st_mtime, status.st_ctime) >= since  # an installer can set the first time back
