"""Give each simulated process its own system nursery and limiter of threads, as a real one has in its `trio.run`.

Otherwise a task from `trio.lowlevel.spawn_system_task` would belong to no host: it would send through a partition, and
outlive its process. And the threads of killed processes would use up the limiter of all.
"""

from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, Final

import trio

from .call_sites import note_process
from .task_gate import assign_to, current_host
from .trio_internals import threads

_nurseries: Final = trio.lowlevel.RunVar[dict[str | None, trio.Nursery]]("swimring_system_nurseries")
_limiters: Final = trio.lowlevel.RunVar[dict[str | None, trio.CapacityLimiter]]("swimring_thread_limiters")


async def run_process[T](host: str, main: Callable[[], Awaitable[T]]) -> T:
    """Run ``main`` as the main task of a process on ``host``. Its system tasks are cancelled when it ends."""
    note_process(host)
    assign_to(host)
    # A restarted process gets a new limiter.
    _limiters.get({}).pop(host, None)
    nurseries = _nurseries.get({})
    _nurseries.set(nurseries)
    async with trio.open_nursery() as nursery:
        nurseries[host] = nursery
        try:
            return await main()
        except BaseException as error:  # noqa: BLE001 - raised below, where the nursery puts it into no group
            failure = error
        finally:
            nursery.cancel_scope.cancel()
    raise failure


def default_thread_limiter() -> trio.CapacityLimiter:
    """Replace `trio.to_thread.current_default_thread_limiter`: return that of the caller's process."""
    limiters = _limiters.get({})
    host = current_host()
    _limiters.set(limiters)
    if host not in limiters:
        limiters[host] = trio.CapacityLimiter(threads.DEFAULT_LIMIT)
    return limiters[host]


def spawn_system_task(
    runner: Any, function: Callable[..., Any], *args: Any, name: object = None, context: Context | None = None
) -> Any:
    """Replace the method of Trio's runner: start the task in the process of the caller, if that has one."""
    host = current_host()
    nursery = runner.system_nursery
    if host is not None:
        context = (runner.system_context if context is None else context).copy()
        context.run(assign_to, host)
        own: Any = _nurseries.get({}).get(host)
        if own is not None and not own._closed:  # noqa: SLF001
            nursery = own
    return runner.spawn_impl(function, args, nursery, name, system_task=True, context=context)
