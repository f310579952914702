"""Records the order in which a simulation has run its tasks, and runs them in a given order.

Trio shuffles the tasks that are ready together, in a simulation by the seed. When a test fails, swimring looks for the
few orders that cause the failure: it records all of them, and runs the test again with fewer and fewer. The user can
paste the remaining ones into the pytest mark ``swimring_order``.

Only the iterations of the scheduler in which several tasks are ready matter. The *decision* for one is a number: 0 runs
the tasks in the order of their creation, and the other numbers are the remaining permutations in lexicographic order.

Iterations are counted separately for each group of task names. With one count for all, a changed order in one node
could add or remove an iteration, and all later decisions would then apply to the wrong tasks.
"""

import contextlib
import functools
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import trio

from swimring.errors import ConfigError

from .call_sites import runs_code_of_user
from .task_gate import parent_host
from .trio_internals import scheduler

Decisions: TypeAlias = dict[tuple[str, ...], dict[int, int]]
"""For the names of tasks that are ready together, the decisions that are not 0, by the number of their iteration."""

_MOST_TASKS: Final = 4
_FORM: Final = "the lines of a report, such as {('work on n1', 'serve on n1'): {0: 1}}"


@dataclass(frozen=True, slots=True)
class Iteration:
    """An iteration at which tasks do not run in the order of their creation."""

    tasks: tuple[str, ...]
    """The names of the tasks that are ready, the oldest first."""
    number: int
    """How often tasks with these names were ready together before."""
    decision: int
    at: float = field(default=0.0, compare=False)
    """The virtual second, for people."""
    of_user: int = field(default=0, compare=False)
    """How many of the tasks run code of the user."""

    @property
    def explains(self) -> bool:
        """Whether a reader can learn from it. The order of swimring's own tasks only shifts random delays."""
        return self.of_user > 0 and len(self.tasks) <= _MOST_TASKS

    def __str__(self) -> str:
        return f"at {self.at:.3f} s: {', then '.join(_arranged(self.tasks, self.decision))}"


def decisions_of(iterations: Iterable[Iteration]) -> Decisions:
    """Return ``iterations`` as the argument of the mark ``swimring_order``."""
    decisions: Decisions = {}
    for iteration in iterations:
        decisions.setdefault(iteration.tasks, {})[iteration.number] = iteration.decision
    return decisions


def check_decisions(arguments: Sequence[object]) -> Decisions:
    """Return the decisions among the ``arguments`` of the mark ``swimring_order``.

    Raises:
        ConfigError: they have another form.
    """
    match arguments:
        case [dict() as decisions] if all(_fits(tasks, numbers) for tasks, numbers in decisions.items()):
            return decisions
    raise ConfigError("swimring_order", arguments, _FORM)


def _fits(tasks: object, numbers: object) -> bool:
    return (
        isinstance(tasks, tuple)
        and isinstance(numbers, dict)
        and all(isinstance(task, str) for task in tasks)
        and all(isinstance(index, int) for index in numbers)
        and all(isinstance(order, int) and 0 <= order < math.factorial(len(tasks)) for order in numbers.values())
    )


@contextlib.contextmanager
def ordering(decisions: Decisions | None) -> Iterator[list[Iteration]]:
    """Order tasks by ``decisions`` within the block, or by the seed if it is None; yield the iterations so far.

    The block adds no task, scope or checkpoint, so a run that it only records is the same as one without it.
    """
    # `_r` is the private random generator whose `shuffle` Trio's scheduler calls.
    order = scheduler._r = _Order(decisions)  # noqa: SLF001
    try:
        yield order.iterations
    finally:
        scheduler._r = order.seeded  # noqa: SLF001


class _Order:
    """Takes the place of the generator with which Trio shuffles each batch of tasks."""

    def __init__(self, decisions: Decisions | None) -> None:
        self.seeded = scheduler._r  # noqa: SLF001
        self.iterations: list[Iteration] = []
        self._decisions = decisions
        self._counts = Counter[tuple[str, ...]]()
        self._test = trio.lowlevel.current_task()

    def shuffle(self, batch: list[trio.lowlevel.Task]) -> None:
        """Order ``batch``, which has the oldest task first. Trio runs it from its end."""
        if len(batch) <= 1:
            return
        by_age = batch[:]
        names = tuple("the test" if task is self._test else name_of(task) for task in batch)
        number = self._counts[names]
        self._counts[names] += 1
        if self._decisions is None:
            self.seeded.shuffle(batch)
            decision = _decision(by_age, batch[::-1])
        else:
            decision = self._decisions.get(names, {}).get(number, 0)
            batch[:] = reversed(_arranged(by_age, decision))
        if decision:
            of_user = sum(map(runs_code_of_user, batch))
            self.iterations.append(Iteration(names, number, decision, trio.current_time(), of_user))


def name_of(task: trio.lowlevel.Task) -> str:
    """Return the name of ``task`` with its host."""
    return _name(task.name, parent_host(task))


@functools.lru_cache(maxsize=4096)
def _name(task: str, host: str | None) -> str:
    """Return a name that is equal in all processes: without an address, and without the module of a function."""
    name = re.sub(r" at 0x[0-9a-fA-F]+", "", task) if " " in task else task.rpartition(".")[2]
    return name if host is None else f"{name} on {host}"


def _arranged[T](items: Sequence[T], decision: int) -> list[T]:
    """Return the permutation of ``items`` with this number (Lehmer code)."""
    positions = []
    for choices in range(1, len(items) + 1):
        decision, position = divmod(decision, choices)
        positions.append(position)
    left = list(items)
    return [left.pop(position) for position in reversed(positions)]


def _decision[T](items: Sequence[T], arranged: Sequence[T]) -> int:
    """Return the number for which `_arranged` turns ``items`` into ``arranged``."""
    left = list(items)
    decision = 0
    for item in arranged:
        position = left.index(item)
        decision = decision * len(left) + position
        del left[position]
    return decision
