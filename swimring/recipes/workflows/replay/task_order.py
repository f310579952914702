"""Run the tasks of a workflow function in an order that each replay repeats: deterministic scheduling.

Trio runs the tasks that are ready together, a *round*, in a random order. Workers on one list would swap their items:

    first time                              replay
    worker 1 takes A, and sleeps 3 s        worker 2 takes A
    worker 2 takes B, and sleeps 12 s       worker 1 takes B, and gets the end of its sleep of 3 s: B is early

The invariant: **the oldest task of a round goes first, and a task that is woken joins the next round.** Trio could
choose that order itself, so it is right for every program. Stored journals depend on it: see docs/spec/workflows.md.

A wrapper around the coroutine of each task holds the task until it is the first of its round. An instrument learns
which tasks a step starts and wakes. It is installed only during that step, so it costs other tasks nothing. In this
file a *step* is Trio's: what a task runs from one yield to the next.

    Trio resumes a task ──> `Rounds.step` ──not the first──> held, until `after_task_step` reschedules it
                                 │ the first
                                 v
        the task runs; `task_spawned` and `task_scheduled` fill the next round ──> `after_task_step`
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from operator import attrgetter
from random import Random
from typing import Any, Final

import trio
from trio.lowlevel import Task

FIXED_ORDERS: Final = 32
"""The orders of tasks that every node tries on a journal, beginning with order 0."""
_REVERSING_ORDERS: Final = 16
_MASKS: Final = (1, 2, 4, 8, 3, 6, 12, 11, 5, 10, 7, 14, 15, 13, 9)
"""Which rounds the orders below 16 reverse. Each round with several tasks takes the next mask, and is reversed if the
number of the order has an odd count of bits in common with it: order 1 reverses the first, order 2 the second.

The masks are the states of a shift register. So the 16 orders have each way to reverse four rounds in a row, also if up
to three other rounds lie between each two. A run from 0.8 may fit only one of these orders, so do not change them."""

type _Resume = Callable[[Any], Any]


class TaskOrder:
    """One way to order the tasks of each round.

    Number 0 puts the oldest task first. The others are for journals that releases up to 0.8 have written, in Trio's own
    order: it reverses half of its rounds, and an event wakes its tasks in any order. Such a journal does not say which
    order it had, so `replay_in_fitting_order` tries one after the other.

        0          oldest first: each run that this release begins
        1 to 15    some rounds are reversed
        16 to 31   each round has the same permutation
        from 32    random, with the number as the seed

    Attributes:
        choices: how many rounds have had several tasks. Before the first of them all orders are the same.
    """

    def __init__(self, number: int) -> None:
        self.number: Final = number
        self.choices = 0

    def arrange(self, oldest_first: list[Task]) -> list[Task]:
        """Return the tasks of the next round that has several, as they are to run."""
        number = self.number
        choice = self.choices
        self.choices += 1
        if number < _REVERSING_ORDERS:
            common_bits = number & _MASKS[choice % len(_MASKS)]
            is_reversed = common_bits.bit_count() % 2
            return oldest_first[::-1] if is_reversed else oldest_first
        if number < FIXED_ORDERS:
            return _permuted(oldest_first, number - _REVERSING_ORDERS + 1)
        chance = Random(f"{number} {choice}")  # noqa: S311 - it has to repeat
        if number % 2:  # half of the random orders shuffle as an event did, and half reverse as Trio's loop did
            return chance.sample(oldest_first, len(oldest_first))
        return chance.choice([oldest_first, oldest_first[::-1]])


def _permuted(tasks: list[Task], number: int) -> list[Task]:
    """Return the permutation of ``tasks`` that has this number."""
    left = list(tasks)
    taken = []
    while left:
        number, index = divmod(number, len(left))
        taken.append(left.pop(index))
    return taken


class Rounds(trio.abc.Instrument):
    """Runs one task and all tasks below it in rounds. No hook may raise: Trio would log that, and drop them all."""

    def __init__(self, order: TaskOrder, *, on_outside_wake: Callable[[Task], None]) -> None:
        """``on_outside_wake`` is called in a task that was woken by anything but these tasks or this class."""
        self._order = order
        self._on_outside_wake = on_outside_wake
        self._numbers = count()
        self._number_of: dict[Task, int] = {}
        """The living tasks, numbered in the order of their start."""
        self._round = deque["Task"]()
        """The rest of the current round. It is empty only while all tasks wait."""
        self._next_round: list[Task] = []
        self._awake: set[Task] = set()
        """The tasks in both rounds."""
        self._held: dict[Task, tuple[_Resume, object]] = {}
        """The tasks that Trio has resumed too early, each with the step that it has to make."""
        self._moved: dict[Task, None] = {}
        self._rounds_left = 0
        self._observers = trio.lowlevel.ParkingLot()
        """The tasks in `wait_blocked`."""

    # -------------------------------------------------------------------------------------------------- for other tasks

    @contextmanager
    def waking(self) -> Iterator[None]:
        """Let the block, which does not await, start the first task or wake tasks. They form one round."""
        trio.lowlevel.add_instrument(self)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(self)
            self._begin_round_if_due()

    def wake(self, task: Task) -> None:
        """Reschedule ``task``, more cheaply than in `waking`."""
        trio.lowlevel.reschedule(task)
        self.task_scheduled(task)
        self._begin_round_if_due()

    async def wait_blocked(self, *, most_rounds: int) -> Task | None:
        """Wait until no task can run. If ``most_rounds`` pass before that, return a task that still runs."""
        self._rounds_left = most_rounds
        while self._round and self._rounds_left > 0:
            await self._observers.park()
        return self._round[-1] if self._round else None

    def take_moved(self) -> list[Task]:
        """Return the living tasks that have run since the last call."""
        moved = list(self._moved)
        self._moved.clear()
        return moved

    def path_of(self, task: Task) -> list[int]:
        """Return the numbers of the tasks from the first one down to ``task``. Paths sort tasks depth first."""
        path = []
        while task in self._number_of and task.parent_nursery is not None:
            path.append(self._number_of[task])
            task = task.parent_nursery.parent_task
        return path[::-1]

    # --------------------------------------------------------------------------------------------------------- one step

    def step(self, resume: _Resume, value: object) -> Any:
        """Resume the current task if it is the first of the round, and else hold it; return what it yields to Trio."""
        task = trio.lowlevel.current_task()
        if task not in self._awake:  # no step of this workflow has woken it
            self._on_outside_wake(task)
            self.task_scheduled(task)
            self._begin_round_if_due()
        if task is not self._round[0]:
            self._held[task] = resume, value
            return _wait_until_rescheduled().send(None)  # the message by which a task asks Trio to let it wait
        if task in self._held:  # make the step that was held back, and not the one that has ended the holding
            resume, value = self._held.pop(task)
        self._awake.remove(task)
        self._moved[task] = None
        trio.lowlevel.add_instrument(self)
        return resume(value)

    def task_spawned(self, task: Task) -> None:
        """Adopt the first task, and each task below it. Trio has not used its coroutine yet."""
        is_child = task.parent_nursery is not None and task.parent_nursery.parent_task in self._number_of
        if is_child or not self._number_of:
            task.coro = _OrderedCoroutine(task.coro, self)  # type: ignore[assignment]
            self._number_of[task] = next(self._numbers)

    def task_scheduled(self, task: Task) -> None:
        """Put an adopted task into the next round."""
        if task in self._number_of:
            self._awake.add(task)
            self._next_round.append(task)

    def task_exited(self, task: Task) -> None:
        """Forget the task whose step this is."""
        del self._number_of[task]
        del self._moved[task]

    def after_task_step(self, task: Task) -> None:  # noqa: ARG002 - Trio's signature
        """Let the next task run. `step` cannot: the exit of a task wakes others after its coroutine has returned."""
        trio.lowlevel.remove_instrument(self)
        self._round.popleft()
        self._begin_round_if_due()
        if self._round and self._round[0] in self._held:
            trio.lowlevel.reschedule(self._round[0])
        if not self._round or self._rounds_left <= 0:
            self._observers.unpark_all()

    def _begin_round_if_due(self) -> None:
        tasks = self._next_round
        if self._round or not tasks:
            return
        if len(tasks) > 1:  # Trio wakes the waiters of an event, and cancelled tasks, in the order of a set
            tasks = self._order.arrange(sorted(tasks, key=self._number_of.__getitem__))
        self._round.extend(tasks)
        self._next_round = []
        self._rounds_left -= 1

    def __dir__(self) -> list[str]:
        """Name only the hooks. Trio looks through all names whenever an instrument is installed."""
        return ["after_task_step", "task_exited", "task_scheduled", "task_spawned"]


class _OrderedCoroutine:
    """Stands for the coroutine of a task. It has the attributes by which the stack of a task is read."""

    __slots__ = ("__name__", "__qualname__", "_rounds", "inner")  # `coroutines_of` would not find `inner` in a dict

    cr_await = property(attrgetter("inner.cr_await"))
    cr_code = property(attrgetter("inner.cr_code"))
    cr_frame = property(attrgetter("inner.cr_frame"))
    cr_running = property(attrgetter("inner.cr_running"))
    cr_state = property(attrgetter("inner.cr_state"))
    cr_suspended = property(attrgetter("inner.cr_suspended"))

    def __init__(self, inner: Any, rounds: Rounds) -> None:
        self.inner: Final = inner
        self._rounds = rounds
        self.__name__ = getattr(inner, "__name__", "")
        self.__qualname__ = getattr(inner, "__qualname__", "")

    def send(self, value: object) -> Any:
        return self._rounds.step(self.inner.send, value)

    def throw(self, error: BaseException) -> Any:
        return self._rounds.step(self.inner.throw, error)


async def _wait_until_rescheduled() -> None:
    await trio.lowlevel.wait_task_rescheduled(lambda _raise_cancel: trio.lowlevel.Abort.FAILED)
