"""Tell a fallback from work that a failed call has left half done. The test fails in both cases.

A fallback is the program's deliberate answer to a failed call between its services. Suppose that a library's desk calls
the service of a book to lend it. The test asks for the loan, and then asks the desk and the book for their states:

                      the loan    the desk    the book
    no fault          "enjoy"     lent        off the shelf   done
    refused call      "sorry"     not lent    on the shelf    undone: the program's own fallback
    lost reply        "sorry"     not lent    off the shelf   half done: one later answer of each

A refused call has had no effect. So the run in which the same call is refused serves as the model of "undone", and the
test needs no further assertion. The standard name of the property is atomicity.

Half-done work only warns, since the program may intend it. But a test that also passes with the refused call has said
what "sorry" means. If it fails because the same "sorry" follows a call that has run, no fallback explains that.

Stored work has no caller to whom it could say "sorry". So a wrong result that lasts is a bug there, unless the work has
stored its failure, and a later answer shows that by a word of its own, such as "failed".
"""

from collections.abc import Hashable
from dataclasses import replace
from typing import Final, NamedTuple

from .answers import COMMON_VALUES, shape, unordered
from .faults import CALL, FAILED_OR_LATE, REPLY, Effect, Kind, PointFault
from .kinds.passages import catches_errors
from .reports import fails_alike
from .runs import LEASES_END_WITHIN, Run, RunTrial, Trial
from .script import Caller, Script, Site, Step
from .serial_orders import Outcome, outcome_of
from .symptoms import has_left_program, reports_fault
from .verdicts import Evidence, Judgement, Verdict, judge_run
lazy from .judge import Judge

_REPAIRED_WITHIN: Final = LEASES_END_WITHIN, 3 * 86_400.0
"""Seconds in which a retry or a nightly job may repair a result."""
_NO_WORDS: Final = COMMON_VALUES | {"#", "-#"}


def fails_stored_work(fault: PointFault, script: Script) -> bool:
    """Return whether ``fault`` fails one attempt of a call that a consumer, a reminder or a sent call makes."""
    return fault.kind in {Kind.REFUSE, Kind.LOSE} and script.passage_of(fault).is_of_stored_work


def failed_call(run: Run, script: Script) -> Site | None:
    """Return the failed or late call that a fallback may have answered; always None for a host fault."""
    if run.lasting_error:
        return None
    if run.fault.kind in FAILED_OR_LATE:
        return None if _is_retried_unseen(run, script) else run.passage.site
    if run.fault.traits.effect is Effect.MOVES_KEYS:
        return _first_new_failure(run, script)
    return None


def _is_retried_unseen(run: Run, script: Script) -> bool:
    """Return whether neither the program nor the test has met the failed call's error, and the call was repeated."""
    fault = run.fault
    step = script.passage_of(fault).step
    if fault.kind not in {Kind.REFUSE, Kind.LOSE, Kind.OUTAGE} or step is None or catches_errors(run.passage.site):
        return False
    if run.passage.site.caller is Caller.SERVICE and not any(map(has_left_program, run.aftermath.uncaught_errors)):
        return False  # the program itself has called again, as after a failure that `call_many` has returned
    if fault.kind is Kind.OUTAGE:
        # So long a delay may rightly let something expire, or show to another call. But old work must not undo newer.
        newer = script.step(fault.until) if fault.until else None
        if newer is None or (newer.handler, newer.target) != (step.handler, step.target):
            return False
        if str(run.answers.get(newer.id)) != str(newer.answer):
            return False
        step = newer

    def attempts(record: Script) -> int:
        so_far = (
            passage for passage in record.passages.values() if passage.step and passage.step.number <= step.number
        )
        return sum(passage.point == fault.point for passage in so_far)

    return attempts(run.record) > attempts(script) and not any(reports_fault(error) for error, _ in run.step_errors)


def _first_new_failure(run: Run, script: Script) -> Site | None:
    """Return the first call between services that has failed otherwise than in ``script``."""
    for site, error in run.record.failed_calls:
        if (site, error) not in script.failed_calls and not site.is_sent:
            return site
    return None


class _Comparison(NamedTuple):
    """The outcome of a run in which a call has failed, beside its two models."""

    found: Outcome
    done: Outcome
    undone: Outcome
    step_id: Hashable
    """The step that has made the call."""
    refusal: Trial
    """The trial whose outcome is ``undone``."""

    def is_half_done(self) -> bool:
        """Return whether some later answers are those of "done", and others those of "undone"."""
        return self._later_follows(self.done) and self._later_follows(self.undone)

    def is_clean_fallback(self) -> bool:
        """Return whether the step gets the answer of "undone", and all other answers follow one model."""
        return self._is_caller_told() and (self._others_follow(self.done) or self._others_follow(self.undone))

    def denies_effect(self) -> bool:
        """Return whether the step gets the answer of "undone", a later one that of "done", and none a new answer."""
        is_known = all(self.found[each] in (self.done[each], self.undone[each]) for each in self._in_all())
        return is_known and self._is_caller_told() and self._later_follows(self.done)

    def _in_all(self) -> set[Hashable]:
        # A run lacks steps if it has ended at a failed assertion, as about a test double, or has polled less often.
        return self.found.keys() & self.undone.keys() & self.done.keys()

    def _telling(self) -> set[Hashable]:
        """Return the steps whose answers differ between the models. Only these tell which the run has followed."""
        return {each for each in self._in_all() if self.done[each] != self.undone[each]}

    def _is_caller_told(self) -> bool:
        return self.step_id in self._telling() and self.found[self.step_id] == self.undone[self.step_id]

    def _later_follows(self, model: Outcome) -> bool:
        # `FAILURE` may be among them: an assertion about a fake tells as an answer does.
        return any(self.found[each] == model[each] for each in self._telling() - {self.step_id})

    def _others_follow(self, model: Outcome) -> bool:
        return all(self.found.get(each) == answer for each, answer in model.items() if each != self.step_id)


class Fallbacks:
    """Compares the failed trials of one test with "done" and "undone". Each comparison takes several runs."""

    def __init__(self, run_trial: RunTrial, script: Script, judge: Judge) -> None:
        """Make the runs by ``run_trial``, and those that need a verdict by ``judge``."""
        self._run_trial = run_trial
        self._script = script
        self._judge = judge

    def find_call_to_blame(self, run: Run) -> Site | None:
        """Return the call whose fallback may explain the failed ``run``. The proof depends on the fault's `Effect`.

        RAISES, IS_LATE   the fault was aimed at that call. It is blamed unless it was retried unseen
        MOVES_KEYS        the call has newly failed. A node that drains or stalls refuses or delays calls, as above
        HOST_FAULT        also a clean fallback. It cuts work off midway, so a call may fail beside a true bug
        NO_ERROR          no call is blamed
        """
        if run.fault.is_host_fault:
            return self.find_clean_fallback(run)  # case: paused callee
        return failed_call(run, self._script)

    def find_half_done(self, site: Site, failure: Judgement) -> Judgement | None:
        """Lose the reply of the call at ``site``, in the step of ``failure``. Return that trial if it is half done."""
        if not catches_errors(site):
            return None  # the error reaches the caller, which then knows that the outcome is open
        lost_reply = self._fault_at(Kind.LOSE, REPLY + site.name, failure.run.passage.step)
        if lost_reply is None:
            return None
        if failure.run.trial.faults == (lost_reply,):
            judgement = failure
        else:
            judgement = self._judge.judge(Trial.of((lost_reply,), self._script))
        comparison = self._compare(judgement.run, site) if judgement.verdict is Verdict.FAILS else None
        if comparison is None:
            return None
        if comparison.denies_effect() and self._judge.judge(comparison.refusal).verdict is Verdict.SURVIVED:
            return judge_run(judgement.run, Evidence.DENIED_EFFECT)  # case: denied effect
        return judge_run(judgement.run, Evidence.HALF_DONE) if comparison.is_half_done() else None  # case: half done

    def find_lost_work(self, run: Run) -> Judgement | None:
        """Return the failure of ``run`` as certain, if stored work has left a wrong result in silence and for good."""
        if run.hang or not fails_stored_work(run.fault, self._script):
            return None
        answers = self._run_trial(run.trial.prompted(self._script)).answers.values()
        usual = [step.answer for step in self._script.steps.values()]
        if shape(*(answer.value for answer in answers)) - shape(*usual) - _NO_WORDS:
            return None
        for gap in _REPAIRED_WITHIN:
            later = self._run_trial(replace(run.trial, recovers_within=gap, deadline=run.trial.deadline + gap))
            if not fails_alike(later, run):
                return None
            if later.timeline.longest_skip < gap / 4:  # with frequent timers, days are slow to simulate
                break
        return judge_run(run, Evidence.LOST_FOR_GOOD)  # case: lost for good

    def find_clean_fallback(self, run: Run) -> Site | None:
        """Return the call that a crash, partition, pause or freeze has failed, if a clean fallback has followed."""
        site = None if run.hang else _first_new_failure(run, self._script)
        comparison = None if site is None else self._compare(run, site)
        return site if comparison is not None and comparison.is_clean_fallback() else None

    def _compare(self, run: Run, site: Site) -> _Comparison | None:
        """Compare ``run``, in which the call at ``site`` has failed. Return None if no step makes that call."""
        step = run.passage.step
        fault = self._fault_at(Kind.REFUSE, CALL + site.name, step)
        if fault is None or step is None:
            return None
        refusal = Trial.of((fault,), self._script)
        found = self._outcome(run.trial)
        undone = self._outcome(refusal)
        done = self._outcome(Trial(deadline=run.trial.deadline))
        return _Comparison(found, done, undone, step.id, refusal)

    def _fault_at(self, kind: Kind, point: str, step: Step | None) -> PointFault | None:
        """Return a fault for the first time that ``step`` passes ``point``; None if it never does."""
        if step is None:
            return None
        for passage in self._script.passages.values():
            if passage.point == point and passage.step is not None and passage.step.id == step.id:
                return PointFault(kind, point, passage.number)
        return None

    def _outcome(self, trial: Trial) -> Outcome:
        """Return the program's answers in ``trial``. The test gets the script's, so that it reaches its end."""
        run = self._run_trial(trial.prompted(self._script))
        return {step_id: unordered(answer) for step_id, answer in outcome_of(run).items()}
