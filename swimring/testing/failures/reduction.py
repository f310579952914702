"""Reduce a failing scenario: try smaller ones, and keep each that fails in the same way.

A `Scenario` is what a run has done: its plans of faults (each fault is a step of a plan), the numbers of the calls that
its *loads* (``cluster.load``, a stream of calls) have made, and how many nodes it has started. Smaller candidates are
tried in a fixed sequence, and the first that fails is kept. So the result is the same however many run at once.

A smaller test is kept if it fails with the same kind of error, at the same line or invariant. The smallest one gets a
picture, too. A run over many seeds reduces only its lowest failing one, and never the faults that the test injects
itself.

The last thing to be reduced is the order of tasks. In each *iteration* of the event loop several tasks can be ready,
and the seed decides in which order they run. If the failure vanishes when all tasks run in the order of their creation,
the report names the iterations whose order causes it. The report can name up to ten iterations, if each has at most
four tasks and one of those tasks runs your code. In other cases only the seed reproduces the order.

Each key of the mark ``swimring_order`` names tasks that are ready together. Its value ``{1: 1}`` means: the second time
that they are ready together, run them in order number 1. Both count from 0, and order 0 is that of creation.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from swimring.testing.clusters.fault_plans import FaultStep, Plan, Scenario
from swimring.testing.world.runtime.task_order import decisions_of

_SHORTEST: Final = 0.1
"""Seconds below which a step is not halved."""
_MOST_PARTS: Final = 32
"""Calls or iterations are cut into about so many parts at most. If a failure needs them all, finer ones rarely help."""
_MOST_MOVES: Final = 4
"""With fewer nodes, the faults are tried on other nodes too. This limits the number of such rotations."""
MOST_ITERATIONS: Final = 10
"""The most iterations that a report lists. If a failure needs more, its order stays that of the seed."""


class Reduction:
    """The search for smaller failures of one test, with the results of all runs so far."""

    def __init__(self, run: Callable[[list[Scenario]], Sequence[Scenario | None]], *, at_once: int = 1) -> None:
        """``run`` runs up to ``at_once`` scenarios. For each it returns what the run has done, or None if it passed.

        A run that fails in another way counts as passed.
        """
        self._run = run
        self._at_once = at_once
        self._tried: dict[Scenario, Scenario | None] = {}

    def of_scenario(self, scenario: Scenario) -> Iterator[Scenario]:
        """Yield scenarios with ever fewer faults, nodes and calls that fail, until no smaller one does."""
        stages = _fewer_steps, _earlier_steps, _shorter_steps, _fewer_nodes, _fewer_calls
        return self._descend(scenario, stages, self._for_the_same_reason)

    def of_order(self, scenario: Scenario) -> Iterator[Scenario]:
        """Yield scenarios with ever fewer of the iterations in ``scenario.order`` that fail."""
        return self._descend(scenario, (_fewer_groups, _fewer_iterations), self.attempt)

    def attempt(self, scenario: Scenario) -> Scenario | None:
        """Return what a run of ``scenario`` has done, if it fails."""
        if scenario not in self._tried:
            [self._tried[scenario]] = self._run([scenario])
        return self._tried[scenario]

    def _descend(
        self,
        scenario: Scenario,
        stages: Sequence[Callable[[Scenario], Iterator[Scenario]]],
        judge: Callable[[Scenario], Scenario | None],
    ) -> Iterator[Scenario]:
        """Yield ever smaller failures, until a whole pass through ``stages`` finds none.

        Each stage proposes smaller variants of a scenario. ``judge`` returns the scenario to keep for a variant, or
        None to reject it.
        """
        # With None in it, one test skips both a rejected variant and one that was kept before.
        needed: set[Scenario | None] = {None, scenario}
        before = None
        while before != scenario:
            before = scenario
            for stage in stages:
                while found := next(
                    (candidate for candidate in map(judge, self._ahead(stage(scenario))) if candidate not in needed),
                    None,
                ):
                    needed.add(scenario := found)
                    yield scenario

    def _ahead(self, candidates: Iterable[Scenario]) -> Iterator[Scenario]:
        """Yield ``candidates``, each after it has run. The next ones run beside it, in case they are needed."""
        waiting = list(candidates)
        for index, candidate in enumerate(waiting):
            if candidate not in self._tried:
                untried = [scenario for scenario in dict.fromkeys(waiting[index:]) if scenario not in self._tried]
                new = untried[: self._at_once]
                self._tried.update(zip(new, self._run(new), strict=True))
            yield candidate

    def _for_the_same_reason(self, candidate: Scenario) -> Scenario | None:
        """Return what is kept of ``candidate``, unless it passes or only fails because it does too little."""
        done = self.attempt(candidate)
        # `calm` is the candidate without its faults, and `idle` below also has hardly any calls.
        calm = replace(candidate, plans=tuple(Plan((), plan.lasting) for plan in candidate.plans))
        if done is None or calm == candidate or (without_faults := self.attempt(calm)) is None:
            return done
        # The failure needed faults, and this candidate needs none. Either the faults only made a race more likely, or
        # the line is like `assert load.acknowledged > 100`, which fails for another reason once calls are left out.
        # If a run without faults and with at most one call for each load fails too, it is the second case.
        plans = calm.plans if calm.calls else tuple(Plan((), 0.0) for _ in calm.plans)
        idle = replace(calm, plans=plans, calls=tuple(numbers[:1] for numbers in calm.calls))
        return without_faults if self.attempt(idle) is None else None


def _without_parts[T](items: tuple[T, ...], most_parts: int) -> Iterator[tuple[T, ...]]:
    """Yield ``items`` without all of them, without each half, each quarter and so on; later parts go first."""
    size = len(items)
    while size and size * most_parts >= len(items):
        for start in reversed(range(0, len(items), size)):
            yield items[:start] + items[start + size :]
        size = (size + 1) // 2 if size > 1 else 0


def _with[T](items: tuple[T, ...], index: int, item: T) -> tuple[T, ...]:
    return (*items[:index], item, *items[index + 1 :])


def _with_plan(scenario: Scenario, index: int, plan: Plan) -> Scenario:
    return replace(scenario, plans=_with(scenario.plans, index, plan))


def _fewer_steps(scenario: Scenario) -> Iterator[Scenario]:
    for index, plan in enumerate(scenario.plans):
        for steps in _without_parts(plan.steps, len(plan.steps)):
            yield _with_plan(scenario, index, Plan(steps, plan.lasting))


def _earlier_steps(scenario: Scenario) -> Iterator[Scenario]:
    """Cut the quiet time after the last step, or that before a step: to about a second, or by half."""
    for index, plan in enumerate(scenario.plans):
        ends = [0.0, *(step.at + step.seconds for step in plan.steps)]
        begins = [*(step.at for step in plan.steps), plan.lasting]
        for first in reversed(range(len(begins))):
            quiet = begins[first] - ends[first]
            for saved in (quiet // 1 - 1, quiet // 2):
                if saved >= 1:
                    yield _with_plan(scenario, index, _moved(plan, first, saved))


def _moved(plan: Plan, first: int, saved: float) -> Plan:
    """Return ``plan`` with its end, and its steps from number ``first`` on, ``saved`` seconds earlier."""
    moved = tuple(replace(step, at=round(step.at - saved, 3)) for step in plan.steps[first:])
    return Plan(plan.steps[:first] + moved, round(plan.lasting - saved, 3))


def _shorter_steps(scenario: Scenario) -> Iterator[Scenario]:
    """Let a step last less long, or affect one node less."""
    for index, plan in enumerate(scenario.plans):
        for number, step in enumerate(plan.steps):
            half = round(step.seconds / 2, 1)
            durations = [seconds for seconds in (_SHORTEST, half) if _SHORTEST <= seconds < step.seconds]
            smaller = [replace(step, seconds=seconds) for seconds in durations]
            smaller += [replace(step, nodes=nodes) for nodes in _without_parts(step.nodes, _MOST_PARTS) if nodes]
            for shorter in smaller:
                yield _with_plan(scenario, index, Plan(_with(plan.steps, number, shorter), plan.lasting))


def _fewer_nodes(scenario: Scenario) -> Iterator[Scenario]:
    """Start fewer nodes. The keys have other owners then, so the faults also try other nodes."""
    for index, count in enumerate(scenario.nodes):
        first = sum(scenario.nodes[:index]) + 1
        for fewer in sorted({1, 2, 3, count // 2, count - 1} & set(range(1, count))):
            # Nodes are named n1, n2... across all calls of `start`, so those of later calls get lower numbers.
            later = range(first + count, sum(scenario.nodes) + 1)
            names = {f"n{number}": f"n{number - count + fewer}" for number in later}
            for move in range(min(fewer, _MOST_MOVES)):
                names |= {f"n{first + offset}": f"n{first + (offset + move) % fewer}" for offset in range(count)}
                plans = (Plan(tuple(_renamed(plan.steps, names)), plan.lasting) for plan in scenario.plans)
                yield replace(scenario, plans=tuple(plans), nodes=_with(scenario.nodes, index, fewer))


def _renamed(steps: Iterable[FaultStep], names: dict[str, str]) -> Iterator[FaultStep]:
    for step in steps:
        yield replace(step, nodes=tuple(sorted({names.get(name, name) for name in step.nodes})))


def _fewer_calls(scenario: Scenario) -> Iterator[Scenario]:
    for index, calls in enumerate(scenario.calls):
        for numbers in _without_parts(calls, _MOST_PARTS):
            yield replace(scenario, calls=_with(scenario.calls, index, numbers))


def _fewer_groups(scenario: Scenario) -> Iterator[Scenario]:
    """Give the plain order to all iterations of some groups of tasks: most groups have no part in a failure."""
    iterations = scenario.order or ()
    for groups in map(set, _without_parts(tuple(decisions_of(iterations)), _MOST_PARTS)):
        yield replace(scenario, order=tuple(iteration for iteration in iterations if iteration.tasks in groups))


def _fewer_iterations(scenario: Scenario) -> Iterator[Scenario]:
    for iterations in _without_parts(scenario.order or (), _MOST_PARTS):
        yield replace(scenario, order=iterations)


def describe(scenario: Scenario, original: Scenario, *, seed: int) -> list[str]:
    """Say what is left of ``original``, in words and as lines of a test."""
    sizes = zip(_sizes(scenario), _sizes(original), ("faults", "nodes", "calls"), strict=True)
    counts = [f"{left} of {before} {what}" for left, before, what in sizes if before]
    counts += [f"{len(scenario.order)} of the iterations at which tasks are shuffled"] if scenario.order else []
    listed = " and ".join(filter(None, [", ".join(counts[:-1]), *counts[-1:]]))
    lines = [f"it fails in the same way with {listed}:" if counts else "it has no faults, nodes or calls to leave out"]
    for step in (step for plan in scenario.plans for step in plan.steps):
        lines += [f"    after {step.at:g} s: {step.fault} of {' '.join(step.nodes)} for {step.seconds:g} s"]
    lines += [f"    {iteration}" for iteration in scenario.order or ()]
    lines += [""]
    for index, (count, before) in enumerate(zip(scenario.nodes, original.nodes, strict=False)):
        if count != before:
            lines += [f"in place of {_nth(f'cluster.start({before}, ...)', index, len(scenario.nodes))}:"]
            lines += [f"    cluster.start({count}, ...)"]
    for index, plan in enumerate(scenario.plans):
        lines += [f"in place of {_nth('random_faults(...)', index, len(scenario.plans))}:"]
        lines += ["    await cluster.run_faults([", *(f"        {step!r}," for step in plan.steps)]
        lines += [f"    ], lasting={plan.lasting!r})"]
    for index, calls in enumerate(scenario.calls):
        is_range = len(calls) > 1 and calls == tuple(range(calls[0], calls[-1] + 1))
        lines += [f"as an argument of {_nth('cluster.load(...)', index, len(scenario.calls))}:"]
        lines += [f"    only={range(calls[0], calls[-1] + 1) if is_range else list(calls)}"]
    lines += ["above the test, for the delays and the order of tasks:", f"    @pytest.mark.swimring_seed({seed})"]
    if scenario.order:
        lines += ["above the test, so that tasks run in the order of their creation at all other iterations:"]
        lines += ["    @pytest.mark.swimring_order({"]
        lines += [*(f"        {tasks!r}: {some!r}," for tasks, some in decisions_of(scenario.order).items()), "    })"]
    return lines


def _sizes(scenario: Scenario) -> tuple[int, int, int]:
    return sum(len(plan.steps) for plan in scenario.plans), sum(scenario.nodes), sum(map(len, scenario.calls))


def _nth(call: str, index: int, count: int) -> str:
    return call if count == 1 else f"{call} number {index + 1}"
