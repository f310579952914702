"""Workflows that the previous release runs too. Each try of a step appends a line to the file ``tries``."""

import os
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

import trio

from swimring import Request
from swimring.recipes import RunCancelled, Step, WorkflowRun, Workflows

IS_NEW = "IS_RELEASE" not in os.environ
ROUNDS = 3

flows = Workflows("flows")
go = flows.signal("go", None)


@dataclass
class Meeting:
    starts: datetime


async def work(step: Step, number: int, meeting: Meeting) -> tuple[bool, str]:
    """End when a file with the name ``number`` exists."""
    with Path("tries").open("a") as tries:  # noqa: ASYNC230 - one short line
        tries.write(f"{step.run_id} {number}\n")
    while not Path(str(number)).exists():  # noqa: ASYNC110, ASYNC240 - another process has no event
        await trio.sleep(0.05)
    return IS_NEW, f"{meeting.starts:%z}"


@flows.workflow("child")
async def child(run: WorkflowRun, meeting: Meeting, rounds: int) -> list[tuple[bool, str]]:
    results = []
    for number in range(rounds):
        await run.wait(go)
        results.append(await run.step(work, number, Meeting(meeting.starts + timedelta(days=7))))
    await run.wait(go)
    return results


@flows.workflow("parent")
async def parent(run: WorkflowRun, meeting: Meeting, rounds: int) -> list[tuple[bool, str]]:
    await child.start(run, f"{run.id}.child", meeting, rounds)
    with trio.CancelScope() as scope:
        scope.cancel()
        results = await child.result(run, f"{run.id}.child")
    await run.wait(go)
    return results


@flows.workflow("meter")
async def meter(run: WorkflowRun, count: int) -> int:
    while count < ROUNDS:
        await run.wait(go)
        count += 1
        await run.continue_as(meter, count)
    await run.wait(go)
    return count


async def speak(step: Step) -> str:
    with step.interruptible():
        await trio.sleep_forever()
    return "interrupted"


@flows.workflow("speech")
async def speech(run: WorkflowRun) -> str:
    how = await run.step(speak)
    with suppress(RunCancelled):
        await run.sleep(0)
        return "not cancelled"
    return how


@flows.on("issue", idempotent=True)
async def issue(request: Request) -> str:
    return Path("ticket").read_text()  # noqa: ASYNC240 - one short line


@flows.workflow("purchase")
async def purchase(run: WorkflowRun) -> str:
    ticket = await run.call(issue, "counter")
    await run.wait(go)
    return ticket
