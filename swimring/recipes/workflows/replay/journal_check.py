"""Tests whether a new version of a program could continue a stored workflow run, for ``swimring state check``.

An operator runs that command before a deploy, on an export and without any node. `check_values` loads the run's
arguments, result and signals with the new types. Only the workflow's code knows the types of the outcomes. So
`check_journal` replays that code as an owner would, and stops where the first new step would begin.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

import trio

from swimring import Serializer, Service, SwimringError
from swimring.recipes.workflows.errors import Stuck, rebuild_error
from swimring.recipes.workflows.operations.effect import Effect, encode_error
from swimring.recipes.workflows.operations.signatures import signature_of
from swimring.recipes.workflows.program import Program
from swimring.recipes.workflows.rules import Rules
from swimring.recipes.workflows.run_state import Entry, RunState

from .invocation import Invocation
from .journal_replay import Replay, bind_run, replay_in_fitting_order
from .task_order import FIXED_ORDERS


def check_values(
    state: RunState, program: Program, *, signals: Mapping[str, Serializer[Any]], service: Service
) -> None:
    """Read and write the arguments of a run, its result or error, and its waiting signals.

    Raises:
        SwimringError: one of them does not fit, or the run waits for code that the program lacks.
    """
    function = program.functions.get(state.workflow)
    if function is None:
        if state.exists and not state.has_ended:
            raise SwimringError(f"the program has no workflow {state.workflow}")
        return
    if not program.has_version_of(state) and not state.has_ended:
        raise SwimringError(f"the program lacks version {state.version} of the workflow {state.workflow}")
    signature = signature_of(function)
    for arguments in state.arguments, state.started_with:  # also after the end, when a repeated start is compared
        signature.dump(signature.load(arguments))
    outcome = state.result
    if outcome is not None and not outcome.error:
        signature.result.dump(signature.result.load(outcome.value))
    elif outcome is not None:
        error = rebuild_error(service, outcome)
        if error is None or encode_error(service, error) is None:
            raise SwimringError(f"the run has ended with {outcome.error}, which this program cannot create or send")
    for signal in state.signals:
        serializer = signals.get(signal.name)
        if serializer is not None:
            serializer.dump(serializer.load(signal.value))
        elif not state.has_ended:
            raise SwimringError(f"the signal {signal.name} waits, and the program has no such signal")


def check_journal(
    run_id: str, state: RunState, records: Mapping[str, Mapping[Any, Any]], *, program: Program, rules: Rules
) -> None:
    """Replay a run that this program would continue, by itself or after ``retry``. No step or call begins.

    Raises:
        SwimringError: the run would be stuck.
    """
    is_over = state.status in {"done", "cancelled"} or state.has_compensated
    if is_over or not program.has_version_of(state):
        return
    function = program.functions[state.workflow]
    journal = [entry for number, entry in sorted(records["journal"].items()) if number <= state.finished]

    async def read(after: int) -> Sequence[Entry]:
        return journal[after:]

    async def read_arguments(number: int) -> Mapping[str, bytes] | None:
        return records["arguments"].get(number)

    def new_invocation(order: int) -> Invocation:
        return Invocation(_failure_in, module=function.__module__, on_stray=lambda: None, order=order)

    async def replay(nursery: trio.Nursery, invocation: Invocation) -> None:
        invocation.start(nursery, bind_run(function, run_id, state, rules, invocation), name=state.workflow)
        await Replay(invocation, read_arguments, workflow=function, state=state).run(read, state.pending)
        # Also check each ``decision``, an outcome that an operator has chosen for a step or call.
        for stored_id, pending in state.pending.items():
            effect = invocation.waiting.get(stored_id)
            if pending.decision is not None and isinstance(effect, Effect):
                effect.accept(pending.decision)
        invocation.close()

    async def find_problem() -> str:
        problem = ""
        async with trio.open_nursery() as nursery:
            try:
                # Releases up to 0.8 left the order of a workflow's tasks to chance, so several orders are tried.
                await replay_in_fitting_order(map(new_invocation, range(FIXED_ORDERS)), partial(replay, nursery))
            except Stuck as stuck:
                problem = str(stuck)
        return problem

    # The caller's thread may run an event loop already. Its context collects the warnings of the codec.
    context = copy_context()
    with ThreadPoolExecutor(1) as thread:
        problem = thread.submit(context.run, lambda: trio.run(find_problem)).result()
    if problem:
        run = "a retry of the failed run" if state.has_ended else "the run"
        raise SwimringError(f"{run} would be stuck: {problem}")


def _failure_in(error: BaseException) -> tuple[Exception | None, None]:
    """Let nothing propagate: in this loop only `Invocation.close` cancels, and no Ctrl-C arrives."""
    if isinstance(error, Exception):
        return error, None
    return None, None
