"""Runs a function of the application as the only child of a nursery, so that its mistakes end with its task.

A generator that is abandoned at a ``yield`` leaves its cancel scopes and nurseries open in the task that iterated it.
That task is *damaged*: whatever it does next runs inside them. No ``try`` around the function catches this:

    left open          Trio raises RuntimeError
    a cancel scope     when the next scope around it ends
    a nursery          when the task ends, and only in the parent of that task

Invariant: `run_apart` provides that scope and that parent, so its caller gets an ordinary error and stays intact.
"""

import math
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Final

from .event_loop import EventLoop

LEFT_OPEN: Final = (
    "a cancel scope or a nursery was left open, probably by a generator that yields inside it: "
    "decorate that generator with trio.as_safe_channel"
)


async def run_apart[T](
    event_loop: EventLoop, function: Callable[[], Awaitable[T]], *, name: str, context: Context | None = None
) -> T:
    """Await ``function()`` in a child task, and return its result or raise its error, without a group around it.

    The task has a copy of ``context``, by default of the current one. Its ``name`` begins with "swimring ".

    Raises:
        RuntimeError: the function has left a cancel scope or a nursery open. The tasks of that nursery are cancelled.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    async def run() -> None:
        with event_loop.scope():
            try:
                results.append(await function())
            except BaseException as error:  # noqa: BLE001 - the parent raises it, inside the same scopes
                errors.append(error)

    if context is None:
        context = copy_context()
    try:
        async with event_loop.nursery() as nursery:
            context.run(nursery.start_soon, run, name=name)
    except Exception as misnesting:  # `run` itself raises nothing
        mistake = RuntimeError(LEFT_OPEN)
        if not errors:
            raise mistake from misnesting
        if not isinstance(errors[0], KeyboardInterrupt):
            raise mistake from errors.pop()
    if errors:
        raise errors.pop()  # a list that kept the error would form a cycle with its traceback
    if not results:  # a simulated crash has taken the child away. It cancels the tasks of recipes, such as this one
        await event_loop.sleep_until(math.inf)
    return results.pop()
