"""Keeps JSON with very many small values from stalling the event loop, and with it the node in this process.

A request passes several *stages*: its text is parsed, the values are validated and converted to the handler's types,
and they are encoded for the call. For a megabyte of small values that can take a second. Such input is *heavy*: `parse`
marks it as a `HeavyObject`, and the route then runs each later stage through `convert`.

Input counts as heavy if it was slow to parse, since each later stage takes several times as long. So one long string is
not heavy. Nor is any input in a simulation, whose clock stands still while code runs.
"""

from collections.abc import Callable
from typing import Any, Final

import anyio
import anyio.to_thread
from anyio.lowlevel import RunVar

from swimring.codec import read_json

_LARGE: Final = 64 * 1024
"""The length up to which a text is never heavy."""
_SLOW: Final = 0.005
"""Seconds of parsing above which a text is heavy."""
_PAUSE: Final = 0.001


class HeavyObject(dict[str, Any]):
    """A heavy JSON object. FastAPI passes it on unchecked, and the route converts it with `convert`."""


class _Queues:
    """The tasks of one event loop that wait with large input."""

    def __init__(self) -> None:
        self.entering = anyio.Lock()
        self.converting = anyio.Lock()
        """Lets one stage run at a time. Each further busy thread would make the event loop wait longer for the GIL."""
        self.thread = anyio.CapacityLimiter(1)
        """A limiter of our own, since the ``def`` routes of the program may have filled the default one."""


_of_loop: Final = RunVar[_Queues]("swimring_heavy_input")


def _queues() -> _Queues:
    if (queues := _of_loop.get(None)) is None:
        _of_loop.set(queues := _Queues())
    return queues


def is_small(size: float) -> bool:
    """Return whether a text of this size cannot be heavy."""
    return size <= _LARGE


async def parse(text: str | bytes) -> Any:
    """Return what `read_json` does, but a `HeavyObject` for a heavy one."""
    if is_small(len(text)):
        return read_json(text)
    # Parsed input takes thirty times the memory of its text, and parsing is much faster than converting, so parsed
    # requests could pile up. New texts therefore queue at `entering`, and only the first of them joins the queue of
    # `converting`. So one text is parsed each time that all earlier ones have advanced by a stage.
    if (queues := _queues()).converting.locked():
        async with queues.entering, queues.converting:
            pass
    began = anyio.current_time()
    content = read_json(text)
    return HeavyObject(content) if type(content) is dict and anyio.current_time() - began > _SLOW else content


async def convert[T](function: Callable[[], T], *, runs_program_code: bool) -> T:
    """Run one stage of a conversion, normally in a worker thread.

    Code of the user, such as a validator, may not be safe in a thread. A stage that runs such code stays in the event
    loop, and first lets other tasks run.
    """
    async with _queues().converting:
        if not runs_program_code:
            return await anyio.to_thread.run_sync(function, limiter=_queues().thread)
        await anyio.sleep(_PAUSE)  # a checkpoint is too short: a call or a probe needs several iterations of the loop
        return function()
