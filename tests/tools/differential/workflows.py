"""Workflow runs: a shop whose bank fails, then drawn runs that fail, wait, continue, crash and meet an operator.

The lines have each try with its id, each journal with its times, and the stored state of each drawn run.
"""

from __future__ import annotations

import random
import re
from contextlib import suppress

import trio

from swimring import CallError
from swimring.recipes import NoSuchRun, RunCancelled, Step, WorkflowRun, Workflows
from swimring.testing import run_simulation
from tests.support.recipes.workflow_shop import BUDGET, CUSTOMERS, Buyers, Declined, Shop, start
from tests.tools.differential import open_cluster_without_jitter

_ID = re.compile("[0-9a-f]{32}|[0-9a-f-]{36}")
WORDS = ("step", "step", "slow", "flaky", "broken", "declined", "sleep", "wait", "draw", "race", "limit", "again")


class Scripts:
    """A workflow that does what its list of words says."""

    def __init__(self) -> None:
        self.flows = Workflows("scripts", errors=[Declined], tries=2, at_once=64)
        self.go = self.flows.signal("go", int)
        self.lines: list[str] = []

        @self.flows.workflow("script")
        async def script(run: WorkflowRun, words: list[str]) -> int:
            try:
                for index, word in enumerate(words):
                    if word == "again":
                        await run.continue_as(script, words[index + 1 :])
                    await self._do(run, word)
            except RunCancelled:
                await run.step(self.work, "undo")
                raise
            return len(words)

        self.script = script

    async def work(self, step: Step, word: str) -> int:
        self.lines.append(f"{trio.current_time():.3f} {step.node.name} {step.run_id} {word} {step.id} {step.attempt}")
        await trio.sleep(4 if word == "slow" else 0)
        if word == "broken" or (word == "flaky" and step.attempt == 1):
            raise OSError(word)
        if word == "declined":
            raise Declined
        return step.attempt

    async def _do(self, run: WorkflowRun, word: str) -> None:
        if word == "sleep":
            await run.sleep(3)
        elif word == "wait":
            with suppress(TimeoutError):
                await run.wait(self.go, within=5)
        elif word == "draw":
            await run.uuid()
        elif word == "race":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.step, self.work, "slow")
                nursery.start_soon(run.sleep, 60)
                await run.wait(self.go)
                nursery.cancel_scope.cancel()
        elif word == "limit":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.sleep, 20)
                with trio.move_on_after(8):
                    await trio.sleep_forever()
        else:
            await run.step(self.work, word)


async def describe_runs(flows: Workflows, node) -> list[str]:
    lines = []
    async for run_id, status in flows.runs(node):
        lines.append(f"{run_id} {status}")
        lines += [f"{run_id} {step}" for step in await flows.steps(node, run_id)]
    return lines


async def shop_day() -> list[str]:
    async with open_cluster_without_jitter() as cluster:
        shop = Shop()
        nodes = await start(cluster, 3, *shop.services)
        await nodes[0].node.call_many(shop.add, CUSTOMERS, BUDGET)
        for name in "sales", "tips":
            await shop.ledger.start(nodes[0].node, name, [], 99)
        buyers = Buyers(cluster, shop)
        async with trio.open_nursery() as nursery:
            for number in range(10):
                await trio.sleep_until(10 + 1.37 * number)  # no two orders race at the same instant
                shop.bank_is_down = 3 <= number < 5
                nursery.start_soon(buyers.buy)
        await trio.sleep(60)
        runs = await describe_runs(shop.orders, cluster.running[0].node)
        return [*runs, f"{shop.tries}", f"{shop.charges}"]


async def drawn_runs(seed: int) -> list[str]:
    rng = random.Random(seed)
    program = Scripts()
    flows = program.flows
    async with open_cluster_without_jitter() as cluster:
        caller, other = await start(cluster, 2, flows)
        node = caller.node
        await trio.sleep_until(10.0005)  # journals count whole milliseconds
        run_ids = [f"r{number}" for number in range(12)]
        for run_id in run_ids:
            await program.script.start(node, run_id, rng.choices(WORDS, k=rng.randint(2, 6)))
        commands = [
            lambda run_id: program.go.send(node, run_id, 1),
            lambda run_id: program.go.send(node, run_id, 2),
            lambda run_id: flows.retry(node, run_id),
            lambda run_id: flows.resolve(node, run_id, "work", result=7),
            lambda run_id: flows.resolve(node, run_id, "work", again=True),
            lambda run_id: flows.cancel(node, run_id, force=rng.random() < 0.3),
        ]
        for number in range(40):
            await trio.sleep(rng.choice([0, 0.5, 2]))
            try:
                await rng.choice(commands)(rng.choice(run_ids))
            except (CallError, NoSuchRun, ValueError) as error:
                program.lines.append(f"{number} {type(error).__name__} {str(error).splitlines()[0]}")
            if number == 5:
                await other.drain()
                await other.restart()
            elif number == 12:
                other.crash()
                await other.restart()
        await trio.sleep(60)
        for status in "running", "stuck", "done", "failed", "cancelled":
            found = await node.find(flows._keys.states, {"status": status}, order="-started")
            program.lines += [f"{run_id} {state}" for run_id, state in found.states.items()]
        return program.lines + await describe_runs(flows, node)


def outcomes(seed: int) -> list[str]:
    """Return the lines of one day, and of one set of drawn runs."""
    lines = run_simulation(shop_day, seed=seed) + run_simulation(drawn_runs, seed, seed=seed)
    # Release 0.9 derives the ids of steps otherwise, so they are compared only by where they repeat.
    numbers: dict[str, str] = {}
    return [_ID.sub(lambda id_: numbers.setdefault(id_[0], f"id{len(numbers)}"), line) for line in lines]
