"""Each mistake that the recipe could have is put into its source, and a test of this folder has to fail."""

import inspect
import sys
import textwrap

import pytest

from swimring.node import Node
from swimring.ownership.key_reminders import KeyReminders
from swimring.recipes.workflows import Workflow
from swimring.recipes.workflows.execution import Execution
from swimring.recipes.workflows.invocation import Invocation
from swimring.recipes.workflows.operations import HandlerCall, StepCall
from swimring.recipes.workflows.run_keys import RunKeys
from swimring.recipes.workflows.run_state import Pending, RunState
from swimring.recipes.workflows.runner import Runner
from swimring.recipes.workflows.signatures import Signature
from swimring.recipes.workflows.step_tasks import _StepTask
from swimring.testing import open_sim_cluster, run_simulation
from tests.simulation.workflows import test_replay as replay
from tests.simulation.workflows import test_runs as runs
from tests.simulation.workflows import test_tries as tries

BUGS = {
    "no age in run.call": (
        (HandlerCall.run, "age=attempt.age", "age=0"),
        lambda cluster: tries.test_a_call_whose_answer_is_lost_in_an_outage_counts_once(cluster, refuses=False),
    ),
    "a refusal is final after a try in doubt": (
        (Pending._is_final, "not self.is_repeated if", "True if"),
        lambda cluster: tries.test_a_call_whose_answer_is_lost_in_an_outage_counts_once(cluster, refuses=True),
    ),
    "an error is final at once": (
        (Pending._is_final, "else not self.is_in_doubt", "else True"),
        lambda _: tries.test_an_error_that_the_receiver_has_not_stored_counts_only_when_it_recurs_after_all_copies(),
    ),
    "a stored error is the answer for ever": (
        (Pending._fail, "self.stored_errors + 1", "0"),
        lambda cluster: tries.test_a_passing_error_of_a_handler_is_not_the_answer_for_ever_and_compensates_nothing(
            cluster, ConnectionError
        ),
    ),
    "a handler's TimeoutError is final": (
        (HandlerCall._failed, "type(error) is TimeoutError", "False"),
        lambda cluster: tries.test_a_passing_error_of_a_handler_is_not_the_answer_for_ever_and_compensates_nothing(
            cluster, TimeoutError
        ),
    ),
    "replay in the order of beginning": (
        (Execution._read_journal, "[record.value for record in page]", "sorted((r.value for r in page), key=_NUMBER)"),
        lambda cluster: replay.test_the_order_of_outcomes_in_a_nursery_survives_replays(cluster, 0),
    ),
    "sleeps are counted in the order in which Trio runs them": (
        (Invocation.settle, "if len(new) > 1", "if False"),
        lambda cluster: replay.test_sleeps_of_several_tasks_keep_their_tasks(cluster, 0),
    ),
    "a nursery cancels steps": (
        (Invocation._park, "if not operation.is_cancellable", "if False"),
        replay.test_a_nursery_skips_no_refund,
    ),
    "arguments are not compared": (
        (Signature.digest, "sorted(arguments)", "()"),
        replay.test_changed_code_is_stuck_before_any_new_effect_and_goes_on_with_the_old_code,
    ),
    "a second start with other arguments is accepted": (
        (Workflow._start_here, "not self._is_same_start(", "False and ("),
        runs.test_a_run_starts_once_and_other_arguments_are_refused,
    ),
    "no checkpoint before a try": (
        (Execution._advance, "if self._unsaved:", "if self._unsaved and not tries:"),
        tries.test_a_step_begins_only_when_the_outcomes_before_it_are_stored,
    ),
    "no delay_leaving": (
        (Node.delay_leaving, "self._wiring.drainer.delay()", "trio.CancelScope()"),
        tries.test_a_step_of_two_minutes_runs_once_in_a_roll_and_its_run_can_be_read_meanwhile,
    ),
    "at_once is no bound of the service": (
        (RunKeys.__init__, "reminders_at_once=at_once,", ""),
        runs.test_at_once_bounds_the_runs_of_a_node_and_delays_no_reminder_of_another_service,
    ),
    "the calls of a step have new ids in each try": (
        (StepCall.run, "with calls, ", "with "),
        lambda cluster: tries.test_the_calls_of_a_step_that_fails_for_minutes_count_once(cluster, {"durable": True}),
    ),
    "a replaced step sends no age": (
        (_StepTask.is_sole, "return self._is_sole", "return True"),
        tries.test_a_step_that_wakes_from_a_long_pause_repeats_no_call_of_the_next_try,
    ),
    "a step counts as awaited after its execution has ended": (
        (_StepTask.unwatch, "if self.result is None", "if False"),
        tries.test_a_step_whose_node_was_cut_off_for_long_repeats_no_call_of_the_next_try,
    ),
    "an attempt that no checkpoint has counted is not lost": (
        (KeyReminders._attempt, "lost=1", "lost=0"),
        tries.test_a_workflow_that_ends_its_node_before_its_first_step_is_parked_after_three_nodes,
    ),
    "ids have no token": (
        (RunState.id_of_tries, "{self.token} ", ""),
        runs.test_a_run_is_forgotten_after_keep_and_its_id_then_pays_again,
    ),
    "a sleep is not clamped": (
        (Pending.clamp, "min(self.due, now + self.pause)", "self.due"),
        replay.test_a_clock_that_was_ahead_does_not_prolong_a_sleep,
    ),
    "the reminder is not set anew after a replay": (
        (Runner._execute, "only_replay=is_repeated", "only_replay=False"),
        tries.test_a_step_that_ends_five_nodes_is_stuck_but_crashes_between_progress_park_nothing,
    ),
}


def plant(monkeypatch, method, right, wrong):
    """Replace a piece of the source of ``method``."""
    source, module = textwrap.dedent(inspect.getsource(method)), sys.modules[method.__module__]
    assert source.count(right) == 1
    names = {**vars(module), "_NUMBER": lambda entry: entry.number}
    exec(f"from __future__ import annotations\n{source.replace(right, wrong)}", names)
    owner, name = method.__qualname__.split(".")
    monkeypatch.setattr(getattr(module, owner), name, names[name])


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_caught(bug, monkeypatch):
    change, test = BUGS[bug]

    async def main():
        async with open_sim_cluster() as cluster:
            try:
                if inspect.isawaitable(running := test(cluster)):
                    await running
            except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001
                return error
        return None

    plant(monkeypatch, *change)
    found = run_simulation(main, seed=0)
    print(repr(found))  # noqa: T201
    assert found is not None
    assert not isinstance(found, (NameError, TypeError, AttributeError)), "the planted source is broken"
