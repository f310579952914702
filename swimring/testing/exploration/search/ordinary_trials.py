"""The trials that can fail a test even if the search is not strict.

A program may survive a failed or late call on purpose, by a fallback. Its test, which was not written for faults,
then fails just as it does for a bug:

    the call of `pricing` fails -> the quote has the list price        a fallback
    the call of `points` fails  -> the customer never gets the points  a swallowed error

No answer shows which of the two it is. So a failed trial is a certain bug only if no such call explains it. Otherwise
the user gets a warning about that call, and can silence it by naming the call in the mark ``swimring_accept``.
"""

from collections.abc import Callable, Sequence

from .agenda import Agenda
from .fallbacks import Fallbacks, fails_stored_work
from .faults import FAILED_OR_LATE, Faults, Kind, PointFault
from .findings import AcceptedNames, Finding, Tally
from .judge import Judge
from .kinds import KINDS
from .kinds.passages import catches_errors
from .reports import report_on
from .runs import RunTrial, Trial
from .script import Script, Site
from .symptoms import signature_of
from .verdicts import Judgement, Verdict, severity_of


class OrdinaryTrials:
    """The ordinary trials of one test. They know nothing of the extra ones.

    Attributes:
        tally: their verdicts.
        warnings: at most one for each `Site`, the place of a call in the source; without one, for each signature.
    """

    def __init__(self, run_trial: RunTrial, script: Script, agenda: Agenda, accepted: AcceptedNames) -> None:
        """Keep ``agenda``, the queue of trials, up to date: add follow-ups, and drop needless or ``accepted`` ones."""
        self.tally = Tally()
        self.warnings: dict[Site | str, list[str]] = {}
        self._run_trial = run_trial
        self._script = script
        self._agenda = agenda
        self._accepted = accepted
        self._judge = Judge(run_trial, script)
        self._fallbacks = Fallbacks(run_trial, script, self._judge)
        for name in accepted:
            self._leave_out(name)

    def attempt(self, faults: Faults) -> Judgement | None:
        """Run and count the trial of ``faults``, and return its verdict; None if it can show nothing."""
        trial = Trial.of(faults, self._script)
        if not self._judge.is_worth_running(trial):
            return None
        judgement = self._judge.judge(trial)
        self.tally.add(judgement)
        if judgement.verdict is not Verdict.FAILS and len(faults) == 1 and judgement.run.has_had_fault:
            KINDS[faults[0].kind].follow_up(judgement, self._script, self._agenda)
        return judgement

    def investigate(self, failure: Judgement) -> Finding | None:
        """Return a certain bug, or a warning about the call to blame; None if that call is accepted or has one."""
        run = failure.run
        site = self._fallbacks.find_call_to_blame(run)
        if site is None and not failure.may_be_sound:  # case: wrong result
            return self._finding(failure, None)
        names = run.names if site is None else site.names
        name = self._accepted.first_of(names)
        if name is not None:  # case: accepted call
            self._accepted.count(name, [run.fault])
            return None
        if site is None:
            return None if signature_of(run) in self.warnings else self._finding(failure, None, names)
        if lost_work := self._fallbacks.find_lost_work(run):
            return self._finding(lost_work, site, site.names)
        if site in self.warnings:
            return None
        # The call may also fail after it has taken effect. Work is half done if the fallback then undoes only a part.
        half_done = self._fallbacks.find_half_done(site, failure)
        if half_done is not None:  # that is worse, so it is shown instead, and without the advice to accept it
            return self._finding(half_done, site)
        return self._finding(failure, site, site.names)  # case: fallback

    def warn(self, finding: Finding) -> None:
        """Keep ``finding`` as a warning, and drop the trials that would give the same one."""
        subject = signature_of(finding.run) if finding.site is None else finding.site
        self.warnings[subject] = finding.as_warning()
        # After a delay, the refusal of a call whose error nothing catches may yet fail the test.
        is_delay = finding.run.fault.kind is Kind.DELAY
        # So may that of a call of stored work, after any fault of another kind.
        spares_stored_work = not fails_stored_work(finding.run.fault, self._script)
        self._drop_failed_calls(
            lambda site: site == finding.site and (catches_errors(site) or not is_delay),
            spares_stored_work=spares_stored_work,
        )

    def _finding(self, failure: Judgement, site: Site | None, names_to_accept: Sequence[str] = ()) -> Finding:
        report = report_on(failure, self._run_trial, self._script, names_to_accept)
        return Finding(failure.run, report, severity_of(failure, site), site)

    def _leave_out(self, name: str) -> None:
        self._accepted.count(name, self._drop_failed_calls(lambda site: name in site.names))

    def _drop_failed_calls(
        self, is_wanted: Callable[[Site], bool], *, spares_stored_work: bool = False
    ) -> list[PointFault]:
        """Drop the trials that fail or delay a call at some sites, and return their faults. Crashes there stay."""

        def is_needless(fault: PointFault) -> bool:
            if spares_stored_work and fails_stored_work(fault, self._script):
                return False
            return fault.kind in FAILED_OR_LATE and is_wanted(self._script.passage_of(fault).site)

        return self._agenda.drop(is_needless)
