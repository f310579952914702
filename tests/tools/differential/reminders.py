"""Reminders of every kind, which fail, set themselves anew or are removed, while nodes crash and drain.

The ``call_id`` is compared only by where it repeats: release 0.9 draws it at another moment.
"""

from __future__ import annotations

import random
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from swimring import CallError, Reminder, Request, Service
from swimring.testing import run_simulation
from tests.tools.differential import open_cluster_without_jitter

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

KINDS = {"plain": {"once": False}, "once": {"once": True}, "shared": {"shared": True}}
KEYS = ["a", "b", "c", "d"]


class Program:
    """A service whose handlers do what the seed draws, and note it in `lines`."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        self._seed = seed
        self._call_ids: dict[str, int] = {}
        self.lines: list[str] = []
        self.app = Service("alarms")
        options = {"durable": True} if seed % 2 else {"replicas": 2}
        keys = self.app.own_keys(
            int, idle=2, one_at_a_time=rng.random() < 0.6, reminders_at_once=2, **{"replicas": 0} | options
        )

        @self.app.on("edit")
        async def edit(request: Request, name: str, reminder_id: int | None, after: float | None) -> None:
            if after is None:
                await request.own.forget_reminder(name, id=reminder_id)
            else:
                await request.own.remind(name, id=reminder_id, after=after)

        @self.app.on("delete")
        async def delete(request: Request) -> None:
            await request.own.delete()

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> tuple[int, int]:
            return request.own.view, request.own.checkpoints

        for name, kind in KINDS.items():
            keys.on_reminder(name, **kind)(self._handler())
        self.edit, self.delete, self.read = edit, delete, read

    def _handler(self) -> Callable[[Request, Reminder], Awaitable[None]]:
        async def handle(request: Request, reminder: Reminder) -> None:
            number = self._call_ids.setdefault(reminder.call_id, len(self._call_ids))
            rng = random.Random(f"{self._seed} {number} {reminder.attempt}")
            facts = request.key, reminder.name, reminder.id, number, reminder.attempt, request.own.state
            self.lines.append(f"{trio.current_time():.3f} {request.node.name} {facts} late {reminder.late:.3f}")
            await trio.sleep(rng.choice([0, 0.3, 3]))
            if reminder.name != "shared":
                request.own.state += 1
                if rng.random() < 0.3:
                    await request.own.remind(reminder.name, id=reminder.id or None, after=rng.choice([0, 4]))
            if rng.random() < 0.25:
                raise RuntimeError("drawn")

        return handle


async def scenario(seed: int) -> list[str]:
    """Edit reminders, disturb the nodes, and return each attempt and the final states."""
    rng = random.Random(f"steps {seed}")
    program = Program(seed)
    async with open_cluster_without_jitter() as cluster:
        caller, *others = await cluster.start(3, program.app)
        await cluster.settled()
        for step in range(24):
            with suppress(CallError):
                if rng.random() < 0.1:
                    await caller.node.call(program.delete, rng.choice(KEYS))
                else:
                    name = rng.choice([*KINDS, "unknown"])
                    reminder_id = None if name == "unknown" else rng.choice([None, 1, 2])
                    after = rng.choice([0, 0, 1, 6, None])
                    await caller.node.call(program.edit, rng.choice(KEYS), name, reminder_id, after)
            await trio.sleep(rng.choice([0, 0.2, 1]))
            if step % 10 == 9:
                host = rng.choice(others)
                if rng.random() < 0.5:
                    host.crash()
                else:
                    await host.drain()
                await host.restart()
        await trio.sleep(40)
        for key in KEYS:
            program.lines.append(f"{key} {await caller.node.call(program.read, key)}")
    return program.lines


def outcomes(seed: int) -> list[str]:
    """Return the lines of one drawn program."""
    return run_simulation(scenario, seed, seed=seed)
