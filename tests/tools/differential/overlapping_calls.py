"""Drawn races of calls in one key, for turns, transactions and group commit.

Each handler is a row of words: see `scripted_handlers.py`. In a durable key, handlers overlap by their waits. In a key
with a replica, they overlap by their commits, which some give up. No two waits of a key end at the same time, and the
lines are sorted. So the outcomes do not depend on how the simulation draws its latencies.
"""

from __future__ import annotations

import random
from typing import Any

import trio

from swimring import Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.state.ownership_nodes import JOURNEY, open_nodes
from tests.support.state.scripted_handlers import Account, Declined, Script
from tests.tools.differential import keep_task_order

KEYS = 60
WORDS = [
    *("read", "add", "add_held", "add_held", "read_held", "assign", "assign_held", "hold", "book", "remind"),
    *("checkpoint", "checkpoint", "delete", "delete", "task:add", "task:add_held", "task:read"),
    *("0.5", "1", "1", "2", "2", "3"),
]


def draw_call(rng: random.Random, *, has_turns: bool) -> str:
    """Return the words of one handler."""
    is_once = rng.random() < 0.3
    words = ["once", "hold"] if is_once else ["hold"]
    if has_turns and not is_once and rng.random() < 0.7:
        words.append("follow")
    words += rng.choices(WORDS, k=rng.randint(1, 6))
    [ending] = rng.choices([[], ["decline"], ["spoil"]], [12, 3, 1])
    return " ".join(without_refused(words + ending, is_once=is_once))


def without_refused(words: list[str], *, is_once: bool) -> list[str]:
    """Drop the writes after a deletion, and the checkpoints of a failing transaction, which 0.17 refuses."""
    if is_once and "decline" in words:
        words = [word for word in words if word != "checkpoint"]
    end = words.index("delete") if "delete" in words else len(words)
    return words[:end] + [word for word in words[end:] if not word.startswith(("checkpoint", "remind", "assign"))]


async def durable_races(seed: int) -> list[str]:
    """Run a race in each key, and return the outcome of each call and the final states."""
    keep_task_order()
    rng = random.Random(seed)
    has_turns = seed % 2 == 1
    lines: list[str] = []
    app = Service("bank", errors=[Declined])
    accounts = app.own_keys(Account, one_at_a_time=has_turns, durable=True)
    bookings = accounts.records("bookings", int)

    async def handle(request: Request, words: str) -> tuple[int | None, int, int]:
        script = Script(accounts.of(request), bookings.of(request))
        for word in words.removeprefix("once").split():
            await script.do(word if word[0].isdigit() else f"turn:{word}")
        return script.answer, script.own.checkpoints, script.bookings.last_id

    once = app.on("once", once=True, cancellable=True)(handle)
    plain = app.on("plain")(handle)

    async def call(key: str, words: str, patience: float = 60) -> None:
        outcome: Any = "gives up"
        with trio.move_on_after(patience):
            try:
                outcome = await host.node.call(once if words.startswith("once") else plain, key, words)
            except Exception as error:  # noqa: BLE001 - each error is an outcome
                outcome = type(error).__name__, str(error).partition("\n")[0]
        lines.append(f"{key} {words}: {outcome}")

    async def race(key: str, calls: list[tuple[str, float]]) -> None:
        await call(key, "once add")
        async with trio.open_nursery() as nursery:
            for words, patience in calls:
                nursery.start_soon(call, key, words, patience)
                await trio.sleep(0.7)
        await call(key, "once read")

    async with open_sim_cluster(rules=()) as cluster:
        [host] = await cluster.start(1, app)
        async with trio.open_nursery() as nursery:
            for key in range(KEYS):
                calls = [
                    (draw_call(rng, has_turns=has_turns), rng.choice([60, 60, 60, 60, 0.25, 1.25]))
                    for _ in range(rng.randint(2, 5))
                ]
                nursery.start_soon(race, str(key), calls)
    return sorted(lines)


async def races_for_commits(seed: int) -> list[str]:
    """Begin calls of one key faster than it commits; return each outcome, and what the replica has at that time."""
    keep_task_order()
    rng = random.Random(seed)
    owned = Service("kv").own_keys(Account, one_at_a_time=seed % 2 == 1, replicas=1)
    lines: list[str] = []

    async def call(key: str, number: int, access: Any, words: list[str], patience: float) -> None:
        async def handle(own: Any) -> int | None:
            script = Script(own, None)
            for word in words:
                await script.do(f"turn:{word}")
            return script.answer

        outcome: Any = "gives up"
        with trio.move_on_after(patience):
            try:
                outcome = await owner.ownership.run(owned, key, handle, access=access)
            except Exception as error:  # noqa: BLE001 - each error is an outcome
                outcome = type(error).__name__
        copy = replica.ownership.store.get(("kv", key.encode()))
        lines.append(f"{key} {number} {words} {trio.current_time():.5f}: {outcome} {copy and copy.state}")

    async with open_nodes("a", "b") as (owner, replica), trio.open_nursery() as nursery:
        for node in owner, replica:
            node.believe(a=1, b=0)
        for key in map(str, range(KEYS)):
            await call(key, 0, "once", ["add"], 60)
            for number in range(1, 7):
                words = rng.choices(["add", "add", "read", "checkpoint", "checkpoint", "delete", "decline"], k=2)
                patience = rng.choice([60, 60, JOURNEY * 0.53, JOURNEY * 2.71])
                access = rng.choice(["turn", "turn", "once", "pure"])
                words = without_refused(words, is_once=access != "turn")
                nursery.start_soon(call, key, number, access, words, patience)
                await trio.sleep(JOURNEY * 0.37)
            await trio.sleep(1)
            await call(key, 7, "once", ["read"], 60)
    return sorted(lines)


def outcomes(seed: int) -> list[str]:
    """Return the lines of one drawn program."""
    return run_simulation(durable_races, seed, seed=seed) + run_simulation(races_for_commits, seed, seed=seed)
