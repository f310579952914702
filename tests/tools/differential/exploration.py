"""The search of an exploration: which runs it makes in which order, how each ends, and its summary.

The seed chooses a program and the options.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring import Request, Service
from swimring.testing import run_simulation
from swimring.testing.exploration.explored_test import ExploredTest

if TYPE_CHECKING:
    from collections.abc import Iterator

BUGS = "none", "lost update", "double charge", "leaked permit"
NEW_KINDS = "leave", "orphan", "retry"
"""Those that the previous release lacks."""


def program_with(bug: str):
    async def test(cluster) -> None:
        app = Service("shop")
        totals = app.own_keys(int, durable=True)
        till = Service("till")
        charges = []
        permit = trio.Semaphore(1)

        @app.on("get", idempotent=True)
        async def get(request: Request) -> int:
            return totals.of(request).state

        @app.on("add", once=True)
        async def add(request: Request) -> int:
            totals.of(request).state += 1
            return totals.of(request).state

        @till.on("pay", idempotent=True)
        async def pay(request: Request) -> int:
            if bug == "double charge" or request.key not in charges:
                charges.append(request.key)
            if bug == "leaked permit":
                await permit.acquire()
            await trio.sleep(0.01)
            before = await request.node.call(get, "all")
            after = await request.node.repeated_as(request.key_text).call(add, "all")
            if bug == "leaked permit":
                permit.release()
            return before + 1 if bug == "lost update" else after

        node = (await cluster.start(1, app, till))[0].node
        assert await node.call(pay, "ada") == 1
        assert await node.call(pay, "bob") == 2
        assert len(charges) == 2

    return test


def outcomes(seed: int) -> Iterator[str]:
    test = program_with(BUGS[seed % len(BUGS)])
    lines = []

    def run_test(run) -> list[BaseException]:
        async def main() -> None:
            async with run.open_cluster() as cluster:
                await test(cluster)

        errors = []
        try:
            run_simulation(main, seed=seed)
        except* Exception as group:  # noqa: BLE001 - the search judges them
            errors = leaves(group)
        trial = run.trial
        lines.append(f"{trial} {trial.recovers_within} {trial.is_prompted}: {[type(e).__name__ for e in errors]}")
        return errors

    is_strict = seed >= len(BUGS)
    search = ExploredTest(run_test, most_trials=6, is_strict=is_strict)
    if search.prepare():
        search.search._agenda.drop(lambda fault: fault.kind in NEW_KINDS)
        search.run()
    yield from lines
    yield from search.summary()


def leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in leaves(inner)]
    return [error]
