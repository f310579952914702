"""Replay a stored run without a node, for ``swimring state check``. Only a replay knows the types in a journal."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

import trio

from swimring import SwimringError

from .errors import Stuck
from .invocation import Invocation
from .replay import Replay, bind_run

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from .operations import Rules
    from .run_state import Entry, RunState


def check_journal(
    run_id: str,
    state: RunState,
    records: Mapping[str, Mapping[Any, Any]],
    *,
    function: Callable[..., Awaitable[Any]],
    rules: Rules,
) -> None:
    """Give ``function`` the stored outcomes of a run. No step or call begins.

    Raises:
        SwimringError: the run would be stuck.
    """
    journal = [entry for number, entry in sorted(records["journal"].items()) if number <= state.finished]

    async def read(after: int) -> Sequence[Entry]:
        return journal[after:]

    async def read_arguments(number: int) -> Mapping[str, bytes] | None:
        return records["arguments"].get(number)

    async def find_problem() -> str:
        invocation, problem = Invocation(_failure_in, module=function.__module__, on_stray=lambda: None), ""
        async with trio.open_nursery() as nursery:
            try:
                nursery.start_soon(invocation.run, bind_run(function, run_id, state, rules, invocation))
                await Replay(invocation, read_arguments).run(read, state.pending)
            except Stuck as stuck:
                problem = str(stuck)
            finally:
                invocation.close()
        return problem

    # The caller's thread may run an event loop already. Its context collects the warnings of the codec.
    context = copy_context()
    with ThreadPoolExecutor(1) as thread:
        if problem := thread.submit(lambda: context.run(lambda: trio.run(find_problem))).result():
            raise SwimringError(f"the run would be stuck: {problem}")


def _failure_in(error: BaseException) -> tuple[Exception | None, None]:
    """Let nothing propagate: in this loop only `Invocation.close` cancels, and no Ctrl-C arrives."""
    return error if isinstance(error, Exception) else None, None
