"""Races of work that outlives the step which has caused it, as a workflow run or a reminder does.

    start ada    result ada    start bob    result bob
        |---- ada's run ---|       |--- bob's run ---|

If ``start bob`` comes right before or after ``result ada``, the two runs still overlap. Such a run has the same race as
the trial, and would excuse it. So the serial orders here leave the work time to end between the two steps, and send the
partner before the step that has caused the work. No run shows which step that is, so each of the latest is tried.

    both get the last seat           a bug: no order gives that
    bob gets it, and ada does not    sound: that is the order bob, ada
    bob finds it taken, and ada's    undecided, if the rest is as without bob's run: runs are not isolated
    run then gives it back
    each sees the other's effect     a warning: two totals may rightly be equal, but two tickets must not

Consecutive steps with an effect on one key, such as a start and its signal, are one *job*. If both runs check the seat
and then wait for their signals, even a serial order of the steps gives it to both. No order of whole jobs does.
"""

from collections.abc import Hashable
from typing import Final

from .runs import RunTrial, Serial, Trial
from .script import AWAITS, Passage, Script, Step, Waiting
from .serial_orders import FAILURE, Outcome, SerialOrders, failing_line_in

_MOST_CAUSES: Final = 6
_MOST_RIVALS: Final = 2
_SETTLES_WITHIN: Final = 1.0
"""Seconds by which work may outlast the time that the test has left for it."""


def rivals_at(passage: Passage, script: Script) -> list[Step]:
    """Return the first steps of the next jobs, which may race with the work at ``passage``.

    A signal or a cancellation for the key of the held step is none, since it rightly finds a run half done.
    """
    held = passage.step
    if held is None or not (passage.is_in_background and held.is_sequential):
        return []
    earlier_handlers = {step.handler for step in script.steps.values() if step.number <= held.number}
    rivals: dict[Hashable, Step] = {}
    for first, *_ in _jobs(script):
        if first.number <= held.number or _continues(first, held):
            continue
        overtaken = [*script.steps.values()][held.number - 1 : first.number - 1]
        if script.only_waits(first) or any(map(first.needs_answer_of, overtaken)):  # no client could send it yet
            continue
        # A step after a sleep may count on the work that is held. Only more work of the same kind may overtake it.
        if passage.test_waits is Waiting.FOR_STEP or first.handler in earlier_handlers:
            rivals.setdefault(first.handler, first)
        if len(rivals) == _MOST_RIVALS:
            break
    return [*rivals.values()]


def _jobs(script: Script) -> list[list[Step]]:
    jobs: list[list[Step]] = []
    for step in script.steps.values():
        if not (step.is_sequential and step.has_effect):
            continue
        first = jobs[-1][0] if jobs else None
        if first is not None and first.subject == step.subject and script.only_waits(step):
            continue
        if first is not None and _continues(step, first):
            jobs[-1].append(step)
        else:
            jobs.append([step])
    return jobs


def _continues(step: Step, first: Step) -> bool:
    """Return whether ``step`` is for the key of ``first``, and asks for something else than more of the same."""
    return step.subject == first.subject and step.handler != first.handler


class OrdersOfWork(SerialOrders):
    """The serial orders of a rival and of the work during a step, the ``first`` of ``pair``."""

    def __init__(self, run_trial: RunTrial, script: Script, overlap: Trial, pair: Serial) -> None:
        """Let these runs wait as long after ``pair`` as ``overlap`` does."""
        super().__init__(run_trial, script, overlap, pair, hold=0)
        held = pair.first
        rival = pair.partner
        pair = pair._replace(is_of_work=True)
        jobs = _jobs(script)
        causes = [step for job in jobs for step in job if step.number <= held.number][-_MOST_CAUSES:]
        # A question may have waited for the work, so its time says nothing about when that began.
        starts = [cause for cause in causes if not cause.is_question]
        began = (starts[-1] if starts else script.step(1)).answered_at
        # The first gap is the time that the test has left for the held work. The rival's work may need the second.
        gaps = [until - began + _SETTLES_WITHIN for until in (rival.answered_at, script.ended)]
        if gaps[1] - gaps[0] < _SETTLES_WITHIN:
            del gaps[0]
        self._orders = []
        for gap in gaps:
            self._orders.append(pair._replace(gap=gap))
            self._orders += [pair._replace(first=cause, order=("partner", "first"), gap=gap) for cause in causes[::-1]]
        # A key that both jobs begin with is what they compete for, and its answers show the damage.
        contested = {rival.subject} & {cause.subject for cause in causes}
        subjects = script.subjects_of_background_work - contested
        # Work on another key may begin just before the answer of the step that starts it. A later step gets its result.
        between = {step.subject for step in self._steps if held.number < step.number < rival.number}
        if held.subject not in contested or between.isdisjoint(subjects):
            subjects |= {held.subject}
        self._of_work = [step for step in self._steps if step.subject in subjects or step in (held, rival)]
        """The steps that may answer with the result of a job."""
        held_job = next((job for job in reversed(jobs) if job[0].number <= held.number), [held])
        followers = next(job[1:] for job in jobs if job[0] is rival)
        whole = pair._replace(gap=gaps[-1], followers=tuple(followers))
        self._orders_of_jobs = [
            whole._replace(first=held_job[-1]),
            whole._replace(first=held_job[0], order=("partner", "first")),
        ]
        self._has_long_job = bool(followers or held_job[1:])

    def show_mixed_jobs(self, found: Outcome) -> bool:
        """Return whether one job has ended as in one order of the whole jobs, and the other as in the opposite one."""
        if not self._has_long_job:
            return False
        last_steps = {step.subject: step.id for step in self._steps}
        ends = {last_steps[self._pair.first.subject], last_steps[self._pair.partner.subject]}
        forwards, backwards = (self._differences(order, found) & ends for order in self._orders_of_jobs)
        return bool(forwards and backwards) and forwards.isdisjoint(backwards)

    def show_a_loser(self, found: Outcome) -> bool:
        """Return whether a job has an answer that no order gives, or the held one answers as if it had come last."""
        of_work = {step.id for step in self._of_work}
        if self._unexplained(found) & of_work:
            return True
        earlier = {step.subject for step in self._of_work if step.number < self._pair.partner.number}
        of_held_job = {step.id for step in self._of_work if step.subject in earlier}
        return self._fit_only_reversal(found, of_work) or self._fit_only_reversal(found, of_held_job)

    def match_all_answers(self, found: Outcome) -> bool:
        """Return whether one order has the answers of ``found``, so that only an assertion about a fake differs."""
        return any(self._differences(order, found) <= {FAILURE} for order in self._orders)

    def lack_an_await(self, record: Script) -> bool:
        """Return whether ``record`` has an ``await`` that no order so far has come to, such as that of a refund."""
        awaits = {passage.point for passage in record.passages.values() if passage.action in AWAITS}
        return bool(awaits.difference(*(serial.passed for serial in self._records.values())))

    def _fit_only_reversal(self, found: Outcome, step_ids: set[Hashable]) -> bool:
        """Return whether these steps have their answers only in orders that begin with the rival."""
        fitting = {order.order[0] for order in self._orders if not self._differences(order, found) & step_ids}
        return fitting == {"partner"}

    def _busy_in(self, found: Outcome) -> set[Hashable]:
        """Return all steps of each job that has an answer which no order gives."""
        unexplained = self._unexplained(found)
        busy_subjects = {step.subject for step in self._of_work if step.id in unexplained}
        busy = {step.id for step in self._of_work if step.subject in busy_subjects}
        if self.show_a_loser(found):  # a fake may have recorded its charge and its refund, which no order has
            busy.add(FAILURE)
        return busy

    def _orders_without(self, busy: set[Hashable]) -> list[Serial]:
        busy_subjects = {step.subject for step in self._steps if step.id in busy}
        orders = []
        for order in self._orders:
            steps = {"first": order.first, "partner": order.partner}
            others = tuple(role for role in order.order if steps[role].subject not in busy_subjects)
            orders.append(order._replace(order=others))
        return orders

    def _differences(self, order: Serial, found: Outcome) -> set[Hashable]:
        different = super()._differences(order, found)
        # The gaps can fail an assertion that the work is not done yet. The rest of such a run is unknown.
        needed = self._pair.partner if order.order[0:1] == ("first",) else self._pair.first
        has_stopped_early = needed.id not in self._records[order].steps
        if has_stopped_early and failing_line_in(self._outcome(order)) != failing_line_in(found):
            different.discard(FAILURE)
        return different
