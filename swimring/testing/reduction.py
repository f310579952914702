"""Reduce a failing scenario: try smaller ones, and keep each that fails in the same way."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, TypeVar

from .fault_plans import Plan, Scenario

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

T = TypeVar("T")

_SHORTEST: Final = 0.1
"""Seconds below which a step is not halved."""
_MOST_PARTS: Final = 32
"""A failure that needs every one of that many parts of its calls does not become readable by trying finer parts."""


def reduce(scenario: Scenario, run: Callable[[Scenario], Scenario | None]) -> Iterator[Scenario]:
    """Yield smaller and smaller scenarios that fail, until no smaller one does.

    Args:
        scenario: what the failing run has done.
        run: runs a scenario; returns what the run has done if it failed in the same way, else None.
    """
    tried: dict[Scenario, Scenario | None] = {}
    kept = {scenario}

    def attempt(candidate: Scenario) -> Scenario | None:
        if candidate not in tried:
            tried[candidate] = run(candidate)
        return tried[candidate]

    def smaller(candidate: Scenario) -> Scenario | None:
        done = attempt(candidate)
        if done is None or done in kept:
            return None
        # `assert load.acknowledged > 100` fails at the same line once calls are left out, but for another reason.
        # A failure that needed faults therefore has to go on needing them.
        calm = replace(candidate, plans=tuple(Plan((), plan.lasting) for plan in candidate.plans))
        return None if calm != candidate and attempt(calm) is not None else done

    before = None
    while before != scenario:
        before = scenario
        for candidates in (_fewer_steps, _earlier_steps, _shorter_steps, _fewer_calls):
            while found := next(filter(None, map(smaller, candidates(scenario))), None):
                kept.add(scenario := found)
                yield scenario


def _without_parts(items: tuple[T, ...], most_parts: int) -> Iterator[tuple[T, ...]]:
    """Yield ``items`` without all of them, without each half, each quarter and so on; later parts go first."""
    size = len(items)
    while size and size * most_parts >= len(items):
        for start in reversed(range(0, len(items), size)):
            yield items[:start] + items[start + size :]
        size = (size + 1) // 2 if size > 1 else 0


def _with(items: tuple[T, ...], index: int, item: T) -> tuple[T, ...]:
    return (*items[:index], item, *items[index + 1 :])


def _with_plan(scenario: Scenario, index: int, plan: Plan) -> Scenario:
    return replace(scenario, plans=_with(scenario.plans, index, plan))


def _fewer_steps(scenario: Scenario) -> Iterator[Scenario]:
    for index, plan in enumerate(scenario.plans):
        for steps in _without_parts(plan.steps, len(plan.steps)):
            yield _with_plan(scenario, index, Plan(steps, plan.lasting))


def _earlier_steps(scenario: Scenario) -> Iterator[Scenario]:
    """Halve the quiet time after the last step, or that before a step."""
    for index, plan in enumerate(scenario.plans):
        ends = [0.0, *(step.at + step.seconds for step in plan.steps)]
        begins = [*(step.at for step in plan.steps), plan.lasting]
        for first in reversed(range(len(begins))):
            if (saved := (begins[first] - ends[first]) // 2) >= 1:
                moved = tuple(replace(step, at=round(step.at - saved, 3)) for step in plan.steps[first:])
                yield _with_plan(scenario, index, Plan(plan.steps[:first] + moved, round(plan.lasting - saved, 3)))


def _shorter_steps(scenario: Scenario) -> Iterator[Scenario]:
    for index, plan in enumerate(scenario.plans):
        for number, step in enumerate(plan.steps):
            for seconds in (_SHORTEST, round(step.seconds / 2, 1)):
                if _SHORTEST <= seconds < step.seconds:
                    steps = _with(plan.steps, number, replace(step, seconds=seconds))
                    yield _with_plan(scenario, index, Plan(steps, plan.lasting))


def _fewer_calls(scenario: Scenario) -> Iterator[Scenario]:
    for index, calls in enumerate(scenario.calls):
        for numbers in _without_parts(calls, _MOST_PARTS):
            yield replace(scenario, calls=_with(scenario.calls, index, numbers))


def describe(scenario: Scenario, original: Scenario) -> list[str]:
    """Say what is left of ``original``, in words and as lines of a test."""
    steps = [step for plan in scenario.plans for step in plan.steps]
    counts = f"{len(steps)} of {sum(len(plan.steps) for plan in original.plans)} faults"
    if original.calls:
        counts += f" and {sum(map(len, scenario.calls))} of {sum(map(len, original.calls))} calls"
    lines = [f"it fails in the same way with {counts}:"]
    lines += [
        f"    after {step.at:g} s: {step.fault} of {' '.join(step.nodes)} for {step.seconds:g} s" for step in steps
    ]
    for index, plan in enumerate(scenario.plans):
        lines += ["", f"in place of {_nth('random_faults(...)', index, len(scenario.plans))}:"]
        lines += ["    await cluster.run_faults([", *(f"        {step!r}," for step in plan.steps)]
        lines += [f"    ], lasting={plan.lasting!r})"]
    for index, calls in enumerate(scenario.calls):
        is_range = len(calls) > 1 and calls == tuple(range(calls[0], calls[-1] + 1))
        lines += [f"as an argument of {_nth('cluster.load(...)', index, len(scenario.calls))}:"]
        lines += [f"    only={range(calls[0], calls[-1] + 1) if is_range else list(calls)}"]
    return lines


def _nth(call: str, index: int, count: int) -> str:
    return call if count == 1 else f"{call} number {index + 1}"
