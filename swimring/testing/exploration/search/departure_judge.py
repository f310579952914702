"""Find the `Evidence` on a step whose caller leaves and never repeats it: its work must be done wholly or not at all.

    ada's call bills her -> ada leaves -> the node crashes -> she has paid for a course that she is not in

All later answers are compared with two *controls*, in which the step is never sent, or runs to its end. If neither
fits after a short gap, the program gets an hour and then days, in which a reminder may finish or undo the work.

Half-done work can be intended: a cancelled login rightly counts as an attempt. So it is a certain bug only if the test
accepts both controls. Such a test states what has to hold whether or not the step has run.
"""

from dataclasses import replace
from functools import cached_property
from typing import Final

from .runs import RECOVERS_WITHIN, Run, RunTrial, Serial, Trial
from .script import Script, Step
from .serial_orders import FAILURE, SerialOrders, outcome_of
from .verdicts import Evidence, Judgement, Verdict, judge_run

_LONGEST_GAP: Final = 3 * 86_400.0
"""Seconds. A reservation, say, may expire only after a day or two."""


class _Controls(SerialOrders):
    """The runs in which a step is never sent, or runs to its end."""

    def __init__(self, run_trial: RunTrial, script: Script, trial: Trial, step: Step) -> None:
        """Give these runs the gap of ``trial``, in which a session or a cart may rightly expire."""
        alone = Serial(step, step)
        super().__init__(run_trial, script, replace(trial, recovers_within=trial.gap), alone, hold=0)
        self._orders = [alone._replace(order=()), alone._replace(order=("first",))]

    @cached_property
    def are_accepted(self) -> bool:
        """Whether the test passes in both."""
        return self.pass_test(orders=2)

    def explain(self, prompted: Run) -> bool:
        """Return whether one of them fits. What the test asserts of a fake counts only if it accepts both."""
        found = outcome_of(prompted)
        answers = {step_id: answer for step_id, answer in found.items() if step_id != FAILURE}
        return self.match(answers) and (not prompted.errors or not self.are_accepted)


class DepartureJudge:
    """Judges the trials of one test. It remembers the controls, which all trials of a step share."""

    def __init__(self, run_trial: RunTrial, script: Script) -> None:
        """Make all runs by ``run_trial``."""
        self._run_trial = run_trial
        self._script = script
        self._controls: dict[tuple[Step, float], _Controls] = {}

    def judge(self, trial: Trial) -> Judgement:
        """Run ``trial``, whose gap is an hour, and return the verdict on it."""
        short = self._judge_once(trial.with_gap(RECOVERS_WITHIN))
        if short.verdict is not Verdict.FAILS:
            return short
        if short.run.has_work_late_in_gap:  # a poller may yet clean up, and is slow to simulate
            return judge_run(short.run, Evidence.CLEANUP_MAY_FOLLOW)
        full = self._judge_once(trial)
        if full.verdict is not Verdict.FAILS:
            return full
        if full.run.timeline.longest_skip >= trial.gap / 4:  # with frequent timers, days are slow to simulate
            latest = self._judge_once(trial.with_gap(_LONGEST_GAP))
            if latest.verdict is not Verdict.FAILS:
                return latest
        is_certain = self._controls_of(trial).are_accepted  # case: left half done
        return judge_run(full.run, Evidence.LEFT_HALF_DONE if is_certain else Evidence.MAYBE_HALF_DONE_ON_PURPOSE)

    def _judge_once(self, trial: Trial) -> Judgement:
        prompted = self._run_trial(trial.prompted(self._script))
        if prompted.injection_error is not None or not prompted.has_had_all_faults:
            return judge_run(prompted)
        if self._controls_of(trial).explain(prompted):
            return judge_run(prompted, Evidence.NOTHING_LEFT_BEHIND)
        return judge_run(self._run_trial(trial))

    def _controls_of(self, trial: Trial) -> _Controls:
        step = self._script.passage_of(trial.faults[0]).step
        assert step is not None
        if (step, trial.gap) not in self._controls:
            self._controls[step, trial.gap] = _Controls(self._run_trial, self._script, trial, step)
        return self._controls[step, trial.gap]
