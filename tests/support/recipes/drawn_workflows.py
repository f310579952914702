"""Workflows that a seed draws: trees of nurseries, races, pools and events, with an operation of the run at each leaf.

Each invocation of the function writes a *diary* of the values that its items get. In a right replay all agree.
"""

import itertools
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from swimring.recipes import Step, WorkflowRun, Workflows

LEAVES = ["step", "step", "fail", "sleep", "timed_sleep", "uuid", "signal", "child", "count", "count"]
BRANCHES = ["pool", "pool", "pool", "event", "together", "started", "in_a_row", "race", "undone_race"]
"""The methods of `Interpreter`."""


class Declined(Exception):
    pass


@dataclass(frozen=True)
class Item:
    name: str
    kind: str
    size: float
    """The seconds of a leaf, or the workers of a branch."""
    parts: tuple["Item", ...] = ()


def draw_item(rng, name, depth):
    if not depth:
        return Item(name, rng.choice(LEAVES), rng.choice([0, 0.5, 1, 3, 7]))
    parts = tuple(draw_item(rng, f"{name}.{number}", rng.randrange(depth)) for number in range(rng.randint(2, 4)))
    return Item(name, rng.choice(BRANCHES), rng.randint(2, 3), parts)


class DrawnWorkflow:
    """The service of one program, and what its run has done."""

    def __init__(self, seed):
        rng = random.Random(seed)
        self.tree = draw_item(rng, "p", rng.randint(1, 3))
        self.flows = Workflows("flows", errors=[Declined])
        self.poke = self.flows.signal("poke", int)
        self.diaries = []
        self.tries = Counter()
        self.early_sleeps = []
        self.unwound = 0

        @self.flows.workflow("child")
        async def child(run: WorkflowRun, seconds: float) -> str:
            await run.sleep(seconds)
            return run.id

        @self.flows.workflow("main")
        async def main(run: WorkflowRun) -> None:
            interpreter = Interpreter(self, run)
            self.diaries.append(interpreter.diary)
            try:
                await interpreter.run_tree()
            finally:
                self.unwound += 1

        self.child = child
        self.main = main

    async def work(self, step: Step, name: str, seconds: float = 0.0, *, fails: bool = False) -> str:
        self.tries[name] += 1
        await trio.sleep(seconds / 5)
        if fails:
            raise Declined(name)
        return name


class Interpreter:
    """One invocation."""

    def __init__(self, program, run):
        self.diary = []
        self._program = program
        self._run = run
        self._work = partial(run.step, program.work)
        self._numbers = itertools.count()
        self._ended = trio.Event()

    async def run_tree(self):
        async def witness(task_status):
            task_status.started()
            await self._ended.wait()

        async with trio.open_nursery() as nursery:
            await nursery.start(witness)
            await self._do(self._program.tree)
            await self._run.sleep(5)  # so each run is suspended at least once
            self._ended.set()

    def _note(self, item, value):
        if self._ended.statistics().tasks_waiting:  # else the witness was cancelled: the function is being unwound
            self.diary.append((item.name, value))

    async def _do(self, item, task_status=trio.TASK_STATUS_IGNORED):
        task_status.started()
        method = getattr(self, item.kind)
        if not item.parts:
            self._note(item, await method(item))
            return
        try:
            async with trio.open_nursery() as nursery:
                await method(item, nursery)
        except* Declined as group:
            self._note(item, str(group.exceptions))

    # ----------------------------------------------------------------------------------------------------------- leaves

    async def step(self, item):
        return await self._work(item.name, item.size)

    async def fail(self, item):
        await self._work(item.name, item.size, fails=True)

    async def sleep(self, item):
        await self._run.sleep(item.size)
        return await self._work(item.name)

    async def timed_sleep(self, item):
        began = await self._run.now()
        await self._run.sleep(item.size)
        if (await self._run.now() - began).total_seconds() < item.size - 0.1:
            self._program.early_sleeps.append(item)
        return began

    async def uuid(self, item):
        return await self._work(f"{item.name} {await self._run.uuid()}")

    async def signal(self, item):
        with suppress(TimeoutError):
            return await self._run.wait(self._program.poke, within=item.size)

    async def child(self, item):
        await self._program.child.start(self._run, item.name, item.size)
        return await self._program.child.result(self._run, item.name)

    async def count(self, item):
        for _ in range(int(item.size)):
            await trio.lowlevel.checkpoint()
        return next(self._numbers)

    # --------------------------------------------------------------------------------------------------------- branches

    async def _take_from(self, todo, opened=None):
        if opened is not None:
            await opened.wait()
        while todo:
            await self._do(todo.pop())

    async def pool(self, item, nursery):
        todo = list(item.parts)
        for _ in range(item.size):
            nursery.start_soon(self._take_from, todo)

    async def event(self, item, nursery):
        first, *todo = item.parts
        opened = trio.Event()
        for _ in range(item.size):
            nursery.start_soon(self._take_from, todo, opened)
        await self._do(first)
        opened.set()

    async def together(self, item, nursery):
        for part in item.parts:
            nursery.start_soon(self._do, part)

    async def started(self, item, nursery):
        for part in item.parts:
            await nursery.start(self._do, part)

    async def in_a_row(self, item, _nursery):
        await self._take_from(list(item.parts))

    async def race(self, item, nursery, *, undoes=False):
        async def compete(part):
            try:
                await self._do(part)
            finally:
                if undoes:
                    self._note(part, await self._work(f"undo {part.name} {await self._run.uuid()}"))
            nursery.cancel_scope.cancel()

        for part in item.parts:
            nursery.start_soon(compete, part)

    async def undone_race(self, item, nursery):
        await self.race(item, nursery, undoes=True)
