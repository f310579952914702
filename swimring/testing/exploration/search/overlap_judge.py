"""Find the `Evidence` on an overlap: it is sound if its answers are those of its two steps in either order.

The partner is a later step, a copy of the held one, or the last write before a held stream. A quick run, in which the
test waits only briefly after the overlap, is judged first, and a full one only if that fails.

A slow overlap holds its step until work in the background has run. If it fails, it is repeated without the partner,
as is the overlap of a stream or of two followers.
"""

from dataclasses import replace

from swimring._internal.error_codes import is_deadlock
from swimring.testing.clusters.load import is_mistake_of_handler

from .background_work import OrdersOfWork, rivals_at
from .reports import fails_alike
from .runs import COPY, Run, RunTrial, Serial, Trial
from .script import Script
from .serial_orders import Outcome, SerialOrders, outcome_of
from .symptoms import is_undeclared
from .verdicts import Evidence, Judgement, Verdict, has_tolerated_hang, judge_run


class OverlapJudge:
    """Judges the overlaps of one test. It remembers the serial runs, which all overlaps of two steps share."""

    def __init__(self, run_trial: RunTrial, script: Script) -> None:
        """Make all runs by ``run_trial``."""
        self._run_trial = run_trial
        self._script = script
        self._orders: dict[tuple[Serial, float, float | None], SerialOrders] = {}
        """By the two steps, the seconds for a recovery, and the seconds of a slow overlap; None for a race of work."""
        self._passes_twice: dict[Serial, bool] = {}
        """For a step and its copy, whether the test passes if they are sent one after the other."""

    def is_worth_running(self, overlap: Trial) -> bool:
        """Return false for a step and its copy, if the test fails even when that step is sent twice in a row."""
        steps = self._steps_of(overlap)
        if steps.first is not steps.partner:
            return True
        if steps not in self._passes_twice:
            twice = self._run_trial(overlap.quick().in_order(steps))
            self._passes_twice[steps] = not twice.errors
        return self._passes_twice[steps]

    def judge(self, overlap: Trial) -> Judgement:
        """Run ``overlap``, and return the verdict on it."""
        unexplained: list[Outcome] = []
        quick = self._judge_once(overlap.quick(), unexplained)
        if quick.verdict is not Verdict.FAILS:
            return quick
        if self._both_hang(quick.run):  # the time for a recovery never began, so the full run would be the same
            return quick
        full = self._judge_once(overlap, unexplained)
        is_stream = self._steps_of(overlap).first.method == "open"
        may_fail_by_delay = overlap.faults[0].is_slow or is_stream or overlap.postponed is not None
        if full.verdict is Verdict.FAILS and may_fail_by_delay:
            # Many sound programs count on a call to end within seconds. That is no race of two calls.
            only_held = self._run_trial(replace(overlap, sends_partner=False))
            if only_held.errors:
                return judge_run(full.run, Evidence.WAITS_ALONE_FAIL)
        return full

    def _judge_once(self, overlap: Trial, unexplained: list[Outcome]) -> Judgement:
        """Return the verdict on one run. ``unexplained`` collects the outcomes that no serial order has matched."""
        run = self._run_trial(overlap)
        if overlap.postponed is not None and self._steps_of(overlap).first.method == "open":
            return self._judge_items(run)
        if self._both_hang(run) and not self._hangs_in_reverse(overlap):  # case: opposite locks
            return judge_run(run, Evidence.BOTH_STEPS_HANG)
        judgement = judge_run(run)
        if not run.errors and self._has_copy_raised(run):
            return judge_run(run, Evidence.UNDECLARED_ERROR)
        if judgement.verdict is not Verdict.FAILS:
            return judgement
        if any(answer.error and is_deadlock(answer.error) for answer in run.answers.values()):
            # `SerialOrders` would take the error of the victim for an answer such as "busy".
            return judge_run(run, Evidence.DEADLOCK_ON_KEYS)
        # The test has stopped at its first failure. To get all answers of the program, repeat the run, and show the
        # test the answers that it expects.
        prompted = self._run_trial(overlap.prompted(self._script))
        outcome = outcome_of(prompted)
        steps = self._steps_of(overlap)
        if steps.is_retried:  # case: late retry
            # The first step has run twice. So the answers can be those of one order, and the state that of the other.
            outcome = {step_id: answer for step_id, answer in outcome.items() if step_id not in steps.ids.values()}
        if self._is_race_of_work(overlap):
            # An answer from before the end of the hold shows the work half done, as no serial order does.
            for step in prompted.record.steps.values():
                if step.answered_at < prompted.timeline.fault_ended:
                    outcome.pop(step.id, None)
        if outcome not in unexplained:  # else the longer wait has changed nothing, and the serial runs are saved
            by_order = self._compare_with_orders(run, prompted, outcome)
            if by_order is not None:
                return judge_run(run, by_order)
            if steps.is_retried and self._fails_in_reverse(run):  # a setter may count or log its changes
                return judge_run(run, Evidence.SAME_AS_SERIAL)
            if steps.is_retried and self._may_be_setter(run):
                return judge_run(run, Evidence.MAYBE_A_COUNTING_SETTER)
            unexplained.append(outcome)
        return judge_run(run, Evidence.UNLIKE_ANY_SERIAL)

    def _judge_items(self, run: Run) -> Judgement:
        """Judge only the items of a stream whose partner was postponed. The test rightly counts on that call."""
        judgement = judge_run(run)
        if judgement.verdict is not Verdict.FAILS:
            return judgement
        orders = self._orders_for(run.trial)
        outcome = outcome_of(run)
        stream = self._steps_of(run.trial).first
        if orders.match({stream.id: outcome.get(stream.id)}):
            return judge_run(run, Evidence.SAME_AS_SERIAL)
        is_misplaced = orders.show_misplaced_items(outcome)
        return judge_run(run, Evidence.MISPLACED_ITEMS if is_misplaced else Evidence.SERIAL_BUT_FOR_REFUSAL)

    def _compare_with_orders(self, run: Run, prompted: Run, outcome: Outcome) -> Evidence | None:
        """Return what runs without the overlap show about its ``outcome``; None if they only differ from it."""
        orders = self._orders_for(run.trial)
        if orders.match(outcome):  # case: other order
            has_mixed_jobs = isinstance(orders, OrdersOfWork) and orders.show_mixed_jobs(outcome)
            return Evidence.WORK_UNLIKE_ANY_SERIAL if has_mixed_jobs else Evidence.SAME_AS_SERIAL
        # A sound program may answer one of the steps with "busy". It does not hang or raise a TypeError instead.
        if run.hang or any(map(is_mistake_of_handler, run.errors)):
            return None
        first = self._steps_of(run.trial).first
        if self._script.has_steady_items(first) and orders.show_misplaced_items(outcome):
            return Evidence.MISPLACED_ITEMS
        if not orders.match_all_but_busy(outcome):
            return _excuse_of_work(orders, prompted, outcome) if isinstance(orders, OrdersOfWork) else None
        if orders.lack_an_error(outcome, prompted.answers):
            return Evidence.UNDECLARED_ERROR
        return Evidence.SERIAL_BUT_FOR_REFUSAL

    def _has_copy_raised(self, run: Run) -> bool:
        """Return whether the copy of a step has a new, undeclared error. The test never gets that answer."""
        if COPY not in run.answers or not is_undeclared(run.answers[COPY].error):
            return False
        return self._orders_for(run.trial).lack_an_error(outcome_of(run), run.answers)

    def _is_race_of_work(self, overlap: Trial) -> bool:
        fault = overlap.faults[0]
        rivals = rivals_at(self._script.passage_of(fault), self._script)
        return fault.is_slow and self._script.step(fault.partner) in rivals

    def _orders_for(self, overlap: Trial) -> SerialOrders:
        steps = self._steps_of(overlap)
        fault = overlap.faults[0]
        hold = self._script.slow_hold(fault) if fault.is_slow else 0.0
        is_of_work = self._is_race_of_work(overlap)
        identity = steps, overlap.recovers_within, None if is_of_work else hold
        if identity not in self._orders:
            if is_of_work:
                self._orders[identity] = OrdersOfWork(self._run_trial, self._script, overlap, steps)
            else:
                self._orders[identity] = SerialOrders(self._run_trial, self._script, overlap, steps, hold=hold)
        return self._orders[identity]

    def _both_hang(self, run: Run) -> bool:
        """Return whether neither step was ever answered, in a hang that `judge_run` would leave undecided."""
        if not has_tolerated_hang(run):
            return False
        return run.answers.keys().isdisjoint(self._steps_of(run.trial).ids.values())

    def _hangs_in_reverse(self, overlap: Trial) -> bool:
        """Return whether the partner hangs when it comes first, as one does that waits for the effect of the other."""
        reverse = self._steps_of(overlap)._replace(order=("partner", "first"))
        return bool(self._run_trial(overlap.in_order(reverse).prompted(self._script)).hang)

    def _fails_in_reverse(self, run: Run) -> bool:
        """Return whether the test fails just as in ``run`` if the partner comes first."""
        reverse = self._steps_of(run.trial)._replace(order=("partner", "first"))
        return fails_alike(self._run_trial(run.trial.in_order(reverse)), run)

    def _may_be_setter(self, run: Run) -> bool:
        """Return whether the retry may rightly be a third change, as in red, blue, red, which a version counts."""
        if run.hang or any(map(is_mistake_of_handler, run.errors)):
            return False
        orders = self._orders_for(run.trial)
        return not orders.end_alike() and not orders.pass_test(orders=1)

    def _steps_of(self, overlap: Trial) -> Serial:
        return Serial.of(overlap.faults[0], self._script)


def _excuse_of_work(orders: OrdersOfWork, prompted: Run, outcome: Outcome) -> Evidence | None:
    """Return why sound work could have an ``outcome`` that no order explains; None if there is no such reason.

    Work is not isolated. A sound run may be refused because of another that is half done, and act on that.
    """
    has_noticed_race = orders.lack_an_await(prompted.record)
    if orders.match_all_answers(outcome):  # the fake may have a second booking, but also a charge and its refund
        return Evidence.SERIAL_BUT_FOR_REFUSAL if has_noticed_race else Evidence.WORK_UNLIKE_ANY_SERIAL
    return Evidence.WORK_UNLIKE_ANY_SERIAL if has_noticed_race or orders.show_a_loser(outcome) else None
