"""Find the `Evidence` on a write that was sent early, while stored work was held.

    the consumer reads the tags, and waits -> `tag` adds "family" -> the consumer stores the old tags and "beach"

The early write may fail the test of a sound program, so the answers are compared with *controls*, which send it just as
early. A ``race`` has two: the write comes right before that one run of the handler, or right after it. An ``overtake``
has one, in which the write comes after the sent call.

    the answers of a control                                            sound
    the program takes a branch that it takes in no control              undecided: it has noticed the race
    the hold changes an answer even without the early write             undecided
    the write is answered as if it came first, and has had no effect    a bug: a lost update
    other answers, after a block of the work that the write has seen    a warning: work is not isolated
    other answers                                                       a bug
"""

from collections.abc import Hashable
from dataclasses import replace
from functools import partial

from .faults import Kind
from .runs import Run, RunTrial, Trial, Write
from .script import Action, Passage, Script
from .serial_orders import FAILURE, Outcome, differences, outcome_of
from .verdicts import Evidence, Judgement, Verdict, judge_run


def judge_early_write(trial: Trial, run_trial: RunTrial, script: Script) -> Judgement:
    """Run ``trial``, and return the verdict on it. Only a failure of its quick run is judged with the full wait."""
    quick = _judge_once(trial.quick(), run_trial, script)
    if quick.verdict is not Verdict.FAILS:
        return quick
    full = _judge_once(trial, run_trial, script)
    if full.verdict is Verdict.FAILS and run_trial(replace(trial, write=Write.IN_PLACE)).errors:
        return judge_run(full.run, Evidence.WAITS_ALONE_FAIL)
    return full


def _judge_once(trial: Trial, run_trial: RunTrial, script: Script) -> Judgement:
    judgement = judge_run(run_trial(trial))
    if judgement.verdict is not Verdict.FAILS:
        return judgement
    controls = _Controls(judgement.run, run_trial, script)
    evidence = controls.weigh_race() if trial.faults[0].kind is Kind.RACE else controls.weigh_overtaking()
    return judge_run(judgement.run, evidence)


class _Controls:
    """The further runs for one failed run. Each is made when it is first needed."""

    def __init__(self, failed: Run, run_trial: RunTrial, script: Script) -> None:
        self._failed = failed
        self._run_trial = run_trial
        self._script = script
        self._passage = script.passage_of(failed.fault)
        self._partner = script.step(failed.fault.partner)
        self._prompted = failed.trial.prompted(script)
        self._runs: dict[tuple[Write, bool], Run] = {}

    def weigh_race(self) -> Evidence:
        """Compare the answers with those of the write before the work, and after it."""
        found = self._found()
        orders = Write.EARLY, Write.AFTER_WORK
        if any(not self._differences(order, found) for order in orders):
            return Evidence.SAME_AS_SERIAL
        later = {step_id: answer for step_id, answer in found.items() if step_id != self._partner.id}
        is_acknowledged = self._partner.id not in self._differences(Write.EARLY, found)
        is_lost = is_acknowledged and not self._differences(Write.NEVER, later)
        if not is_lost and any(not self._differences(order, later) for order in orders):
            return Evidence.SAME_AS_SERIAL  # the write has only seen that the work is not done
        if self._failed.hang:
            return Evidence.UNLIKE_EITHER_ORDER
        if self._branches(self._prompted).difference(*(self._branches(self._control(order)) for order in orders)):
            return Evidence.NOTICED_RACE  # case: noticed race
        if self._differences(Write.IN_PLACE, self._found(Write.IN_PLACE)):  # an answer may say how long the work took
            return Evidence.WAITS_ALONE_FAIL
        is_only_of_fake = any(self._differences(order, later) == {FAILURE} for order in orders)
        if not is_lost and (is_only_of_fake or _follows_block(self._passage, self._script)):
            return Evidence.WORK_MAYBE_SEEN_HALF_DONE
        return Evidence.UNLIKE_EITHER_ORDER  # case: stale view

    def weigh_overtaking(self) -> Evidence:
        """Compare the answers with those of the write after the sent call."""
        different = self._differences(Write.AFTER_WORK, self._found())
        if self._partner.id in different:  # the caller learns that the sent call has not arrived
            return Evidence.SERIAL_BUT_FOR_REFUSAL
        held = self._passage.step
        assert held is not None
        # Calls for different keys mostly come from different clients, and either may then rightly be the last.
        if not any(step.subject == self._partner.subject for step in [*self._script.steps.values()][: held.number]):
            return Evidence.MAYBE_LAST_WRITER_WINS if different else Evidence.SAME_AS_SERIAL
        if different:
            return Evidence.RELIES_ON_ORDER  # case: two ways
        in_order = replace(self._failed.trial, write=Write.AFTER_WORK)
        has_wrong_order = self._failed.fails_by_order and not self._run_trial(in_order).errors
        return Evidence.RELIES_ON_ORDER if has_wrong_order else Evidence.SAME_AS_SERIAL

    def _found(self, write: Write = Write.EARLY) -> Outcome:
        """Return the program's answers in the trial, without those that may show the work half done."""
        prompted = self._run_trial(replace(self._prompted, write=write))
        ended = prompted.timeline.fault_ended
        early = {step.id for step in prompted.record.steps.values() if step.answered_at < ended} - {self._partner.id}
        return {step_id: answer for step_id, answer in outcome_of(prompted).items() if step_id not in early}

    def _control(self, write: Write) -> Trial:
        start = self._passage.work_start or self._passage
        fault = self._failed.fault._replace(point=start.point, number=start.number)
        return replace(self._prompted, faults=(fault,), write=write)

    def _outcome(self, write: Write, *, is_shifted: bool) -> Outcome:
        if (write, is_shifted) not in self._runs:
            self._runs[write, is_shifted] = self._run_trial(replace(self._control(write), is_shifted=is_shifted))
        return outcome_of(self._runs[write, is_shifted])

    def _differences(self, write: Write, found: Outcome) -> set[Hashable]:
        return differences(
            found, self._outcome(write, is_shifted=False), partial(self._outcome, write, is_shifted=True)
        )

    def _branches(self, trial: Trial) -> frozenset[Hashable]:
        return self._run_trial(replace(trial, records_branches=True)).branches


def _follows_block(passage: Passage, script: Script) -> bool:
    """Return whether the work at ``passage`` has held the turn before, and so may have stored a part of itself."""
    return any(earlier.action in {Action.TURN, Action.FINISH} for earlier in script.earlier_in_work(passage))
