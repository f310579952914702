"""The rules of a replay, without a node: what identifies a step, and what a function may wait for."""

from functools import partial

import pytest
import trio

from swimring import ConfigError, SwimringError
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.recipes.workflows.operations.namesakes import origin_of
from swimring.recipes.workflows.operations.signatures import signature_of
from swimring.recipes.workflows.pending import Outcome
from swimring.recipes.workflows.replay import trio_details
from swimring.recipes.workflows.replay.journal_check import check_values
from swimring.recipes.workflows.run_state import RunState


class Bank:
    async def refund(self, step: Step, cents: int, note: str = "") -> None:
        pass


class Points(Bank):
    pass


def test_an_inherited_step_has_the_origin_of_its_object():
    assert origin_of(Points().refund) == f"{__name__}:Points.refund"


def test_a_default_changes_no_digest_and_any_other_value_does():
    digest = signature_of(Bank().refund).digest
    assert digest({"cents": 1}) == digest({"cents": 1, "note": ""})
    assert digest({"cents": 1}) != digest({"cents": 1, "note": "late"})
    assert digest({"cents": 1}) != digest({"cents": 2})


async def test_workflows_are_refused_if_one_private_detail_of_trio_is_missing(monkeypatch):
    await trio_details.check_runtime()
    monkeypatch.setattr(trio_details, "trio_wait_of", lambda _task: "")
    with pytest.raises(ConfigError, match="replays need private details"):
        await trio_details.check_runtime()


async def sleeps(run: WorkflowRun) -> None:
    await run.sleep(1)


async def draws(run: WorkflowRun) -> None:
    await run.random()


async def sleeps_beside_a_sleep_of_trio(run: WorkflowRun) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run.sleep, 1)
        await trio.sleep(3600)


def replay_a_stored_sleep(function):
    """Do what ``swimring state check`` does with a run whose journal has one sleep."""
    flows = Workflows("flows")
    flows.workflow("job")(function)
    state = RunState(workflow="job")
    state.add_pending("sleep 1", kind="sleep", name="", origin="", now=0)
    entry = state.entry_for("sleep 1", Outcome(), asked=None, now=1)
    state.note_appended(entry)
    flows._check_journal(b"a", state, {"journal": {1: entry}, "arguments": {}})


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (draws, "at number 1, sleep: it asks for random"),
        (sleeps_beside_a_sleep_of_trio, "a task waits for something that is not stored"),
    ],
)
def test_a_function_that_would_not_repeat_its_journal_is_found(function, problem):
    replay_a_stored_sleep(sleeps)
    with pytest.raises(SwimringError, match=problem):
        replay_a_stored_sleep(function)


@pytest.mark.parametrize("first", ["a", "b"])
def test_a_journal_fits_whichever_of_two_tasks_ran_first_when_it_was_written(first):
    async def job(run: WorkflowRun) -> None:
        async def arrive(name):
            arrivals.append(name)

        arrivals = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(arrive, "a")
            nursery.start_soon(arrive, "b")
        await (sleeps(run) if arrivals[0] == first else draws(run))

    replay_a_stored_sleep(job)


@pytest.mark.parametrize("decision", [{}, {"result": 1, "again": True}, {"result": 1, "arguments": [2]}])
async def test_an_operator_has_to_make_exactly_one_decision(decision):
    with pytest.raises(ValueError, match="exactly one of result, error and again"):
        await Workflows("flows").resolve(None, "a", "charge", **decision)


def test_a_run_of_a_later_version_fails_the_check_unless_it_has_ended():
    flows = Workflows("flows")
    flows.workflow("job")(sleeps)
    check = partial(check_values, program=flows._keys.program, signals={}, service=flows)
    check(RunState(workflow="job", version=2, status="cancelled", ended=1.0))
    with pytest.raises(SwimringError, match="lacks version 2 of the workflow job"):
        check(RunState(workflow="job", version=2))
