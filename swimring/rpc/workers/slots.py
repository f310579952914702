"""A bound on the work that runs at once, as `trio.CapacityLimiter` is, whose waiters recover from overload.

Each kind of work waits in a line of its own, and the lines get the free slots in round robin. So a flood of one kind
does not starve another.

A line is first come, first served. But in a long line, each waiter gets its slot just before its deadline, and fails.
When a task reports that with `Wait.note_failure`, its line (a `WaitingOrder`) serves the newest waiters first for a
while.

Invariant: no slot is free while a task waits. A slot that is released passes straight to the next waiter.
"""

import math
from collections import defaultdict
from typing import NamedTuple

import trio

from swimring.policies.waiting_order import WaitingOrder


class Wait(NamedTuple):
    """How a task has waited for its slot."""

    line: WaitingOrder[trio.Event]
    began: float
    seconds: float
    deadline: float

    def note_failure(self, *, moved_deadline: float = -math.inf) -> None:
        """Report that the work in the slot has had no result in time, which may show that the line is too long."""
        deadline = max(self.deadline, moved_deadline)
        self.line.note_failure(began=self.began, waited=self.seconds, deadline=deadline, now=trio.current_time())


class Slots:
    """The slots, and the tasks that wait for one. Each waiter is a task, so the callers bound the lines."""

    __slots__ = ("_lines", "_taken", "total", "waiting")

    def __init__(self, total: float = math.inf) -> None:
        """Begin with ``total`` free slots."""
        self.total = total
        self.waiting = 0
        self._taken = 0
        self._lines: dict[str, WaitingOrder[trio.Event]] = defaultdict(WaitingOrder)
        """By the kind of work. The line that has got a slot last is the last one."""

    def resize(self, total: float) -> None:
        """Change the number of slots. Work that has a slot keeps it."""
        self.total = total
        self._wake()

    def take_nowait(self) -> bool:
        """Take a slot if one is free, and return whether that was so."""
        if self._taken >= self.total:
            return False
        self._taken += 1
        return True

    async def take(self, kind: str = "", *, deadline: float) -> Wait:
        """Wait for a slot. A line keeps its order for as long as no waiter with a ``deadline`` reports a failure."""
        line = self._lines[kind]
        began = trio.current_time()
        has_slot = trio.Event()
        line.add(has_slot, deadline=deadline, now=began)
        self.waiting += 1
        self._wake()
        try:
            await has_slot.wait()
        except BaseException:
            if has_slot.is_set():  # between the cancellation and this step
                self.release()
            else:
                line.remove(has_slot)
                self.waiting -= 1
            raise
        return Wait(line, began, trio.current_time() - began, deadline)

    def release(self) -> None:
        """Give a slot back."""
        self._taken -= 1
        self._wake()

    def _wake(self) -> None:
        while self.waiting and self.take_nowait():
            kind = next(kind for kind, line in self._lines.items() if line)
            # Move this line to the end, so that the other kinds come first next time.
            line = self._lines[kind] = self._lines.pop(kind)
            line.pop(now=trio.current_time()).set()
            self.waiting -= 1
