"""Keys with state as mypy --strict and pyright strict see them: what passes, and what must not.

Checked, not run.
"""
# pyright: reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, assert_type

from swimring import Fence, KeyState, Reminder, Request, Service
from swimring.service import FollowedStream

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring import Node
    from swimring.client import Mesh


@dataclass
class Count:
    value: int = 0


app = Service("counter")
counters = app.own_keys(Count, replicas=2, initial=lambda: Count(1))


@app.on("add", once=False)
async def add(request: Request, by: int) -> int:
    own = counters.of(request)
    assert_type(own, KeyState[Count])
    own.state.value += by
    counters.of(request).state = 5  # type: ignore[assignment]
    await own.checkpoint()
    assert_type(own.fence, Fence)
    return own.state.value


@app.on("watch")
async def watch(request: Request) -> AsyncIterator[Count | None]:
    own = counters.of(request)
    async for state in own.changes():
        assert_type(state, Count | None)
        async with own.turn():
            yield state


async def follow(node: Node, mesh: Mesh, request: Request) -> None:
    async with node.follow(watch, "k") as states:
        assert_type(states, FollowedStream[Count | None])
        assert_type(states.gaps, int)
        async for state in states:
            assert_type(state, Count | None)
    async with mesh.follow(watch, "k") as states:
        assert_type(await anext(states), Count | None)
    async with request.node.follow(watch, "k") as states, node.peer("n2").follow(watch, "k") as others:
        assert_type(await anext(states), Count | None)
        assert_type(await anext(others), Count | None)
    node.follow(add, "k", 5)  # type: ignore[arg-type]
    node.follow(watch, "k", 5)  # type: ignore[call-arg]


users = app.own_keys(str, keys=re.compile("^user:"), replicas=0)
totals = app.own_keys(int, keys="total", replicas=0)
binary = app.own_keys(int, keys=lambda key: isinstance(key, bytes), replicas=0)
app.own_keys(int, keys=0.5, replicas=0)  # type: ignore[arg-type]


@app.on("rename", once=False)
async def rename(request: Request, name: str) -> None:
    users.of(request).state = name
    totals.of(request).state = name  # type: ignore[assignment]


async def cron(node: Node) -> None:
    async with node.own("cron:nightly", Count, replicas=1) as own:
        state = await own.restore() or Count()
        assert_type(state, Count)
        await own.checkpoint(state)
        await own.checkpoint("text")  # type: ignore[arg-type]
        assert_type(own.fence.number, int)
        assert_type(own.moved, str | None)
        assert_type(own.left, float)
    assert_type(await node.call(add, "k", 3), int)


@counters.on_reminder("reset", once=False)
async def reset(request: Request, reminder: Reminder) -> None:
    assert_type(reminder.attempt, int)
    own = counters.of(request)
    await own.remind("reset", after=3600)
    await own.remind("reset", at=datetime(2030, 1, 1, tzinfo=UTC))
    await own.remind("reset", after="5")  # type: ignore[arg-type]
    await own.forget_reminder("reset")
    await own.send(add, "k", by=1)
    await own.send(add, "k", "1")  # type: ignore[arg-type]
    await own.send(add, "k")  # type: ignore[call-arg]


@counters.on_reminder("wrong", once=False)  # type: ignore[type-var]
async def wrong(request: Request) -> None: ...


async def listed(node: Node, request: Request) -> None:
    async for key in node.keys(users, prefix="user:"):
        assert_type(key, str | bytes)
    async for key in request.node.keys("counter"):
        assert_type(key, str | bytes)
    node.keys(5)  # type: ignore[arg-type]
