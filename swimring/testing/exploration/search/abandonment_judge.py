"""Find the `Evidence` on a call that the test gives up for good: it must leave nothing that blocks a later caller.

    ada's call takes a permit -> ada gives up -> `finally: await give_back()` is cancelled, too -> bob waits for ever

The trial cancels a call of the test (a step). After a *gap* it sends a later step, its partner, and the first anew.
All answers from there on are compared with two *controls*, in which the step is never sent, or runs to its end. The gap
grows from seconds to 400 days, until one of them fits, as when a lease has ended. It stops growing if work goes on in
the background, which may yet clean up, and is slow to simulate.

Another answer of the partner proves nothing: "busy" may be a leak, but a cancelled login rightly counts as an attempt.
The trial is an extra one, since even no answer is no proof: a lease of over 400 days looks like a leak, and so does a
waiter that takes over only after `HANGS_AFTER`.
"""

from dataclasses import replace
from typing import Final

from .answers import plain
from .runs import HANGS_AFTER, RECOVERS_WITHIN, Run, RunTrial, Serial, Trial
from .script import Script
from .serial_orders import SerialOrders, outcome_of
from .verdicts import Evidence, Judgement, judge_run

_DAY: Final = 86_400.0
_LONGER_GAPS: Final = 3 * _DAY, 400 * _DAY
"""Each is about a hundred times the one before. A rare periodic task thus shows in one gap, before it would make the
next one slow to simulate."""


class Controls(SerialOrders):
    """The runs in which an abandoned step is never sent, or runs to its end. All trials of two steps share them."""

    def __init__(self, run_trial: RunTrial, script: Script, trial: Trial, pair: Serial) -> None:
        """Give these runs the gap of ``trial``, in which a session or a cart may rightly expire."""
        super().__init__(run_trial, script, replace(trial, recovers_within=0.0), pair, hold=0)
        never_sent = pair._replace(order=("partner", "again"), gap=trial.gap)
        self._orders = [never_sent, never_sent._replace(order=("first", "partner", "again"))]

    def explain_early(self, short: Run) -> bool:
        """Return whether a control with the gap of ``short`` fits it, and nothing has to end in a longer gap."""
        found = outcome_of(short)
        is_served = (self._pair.partner.id, plain(self._pair.partner.answer)) in found.items()
        orders = self._orders if is_served else self._orders[:1]  # a leak can look like the lease of a completed step
        return any(not self._differences(order._replace(gap=short.trial.gap), found) for order in orders)

    def explain_partner(self, run: Run) -> bool:
        """Return whether the partner has got the answer that it gets in one of the controls."""
        partner = self._pair.partner.id
        return partner in run.answers and self.match({partner: plain(run.answers[partner])})


def judge_abandonment(trial: Trial, run_trial: RunTrial, script: Script, controls: Controls) -> Judgement:
    """Run ``trial``, whose gap is an hour, and with other gaps as needed. Return the verdict on it."""
    partner = script.step(trial.faults[0].partner)
    short = run_trial(trial.with_gap(min(RECOVERS_WITHIN, trial.gap)))
    if short.injection_error is not None or not short.has_had_all_faults:
        return judge_run(short)
    if not short.errors or controls.explain_early(run_trial(short.trial.prompted(script))):
        return judge_run(short, Evidence.NOTHING_LEFT_BEHIND)
    if short.has_work_late_in_gap:  # a poller is at work
        return judge_run(short, Evidence.CLEANUP_MAY_FOLLOW)
    latest = run_trial(trial.prompted(script))
    if controls.match(outcome_of(latest)):
        return judge_run(short, Evidence.NOTHING_LEFT_BEHIND)
    is_served = controls.explain_partner(latest)
    for gap in _LONGER_GAPS:
        if latest.timeline.longest_skip < latest.trial.gap / 4:  # with such timers, a longer gap could take hours
            return judge_run(short, Evidence.CLEANUP_MAY_FOLLOW)
        # At last give the partner longer, too: it may take a permit over after a time-out.
        longer = trial.with_gap(gap, answers_within=HANGS_AFTER) if gap == _LONGER_GAPS[-1] else trial.with_gap(gap)
        latest = run_trial(longer.prompted(script))
        if controls.match(outcome_of(latest)) or (not is_served and controls.explain_partner(latest)):
            return judge_run(short, Evidence.NOTHING_LEFT_BEHIND)
    shown = run_trial(trial)  # a report has this run, because a replay repeats it
    if not shown.errors:
        return judge_run(shown, Evidence.NOTHING_LEFT_BEHIND)
    is_blocked = all(run.hang and partner.id not in run.answers for run in (shown, latest))  # case: leaked permit
    # A test that fails in a control, too, expects its own order. It would also fail by a harmless gap in its numbers.
    is_certain = is_blocked or (is_served and controls.pass_test(orders=1))
    return judge_run(shown, Evidence.LEFT_BEHIND if is_certain else Evidence.MAYBE_LEFT_ON_PURPOSE)
