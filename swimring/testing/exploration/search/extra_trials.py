"""The trials that only warn unless the search is strict: further faults, and a second look at undecided trials.

An ordinary trial can fail the test, so it has to tolerate what a sound program can do, too, such as a hang. A bug can
hide behind that, so a second look repeats the trial:

    ordinary trial   a call is refused -> a semaphore is never released -> the test hangs   undecided
    extra trial      the same fault; without the fault the test does not hang               warns

To spare sound programs, an extra trial does what a careful client would do once the program has had time to recover:
see `runs.Policy`.

Invariant: extra trials take neither budget nor faults from the ordinary ones. But a second look that survives counts
as a survived ordinary trial, and a `Run.lasting_error` fails the test. A trial that breaks a global leaves the test
without a verdict, since the test cannot run again in this process.
"""

from collections.abc import Iterator

from .fallbacks import failed_call
from .faults import Faults
from .findings import AcceptedNames, Finding, Tally
from .judge import Judge
from .reports import report_on
from .runs import RunTimedOut, StreamEnd, Trial
from .script import Script
from .symptoms import signature_of
from .verdicts import Judgement, Severity, Verdict, severity_of
lazy from .globals_check import GlobalsCheck
lazy from .ordinary_trials import OrdinaryTrials


class ExtraTrials:
    """The extra trials of one test.

    Attributes:
        tally: their verdicts, without those of second looks, which are outside of any budget.
        tried: their number, with the second looks.
        warnings: the lines of at most one for each `signature_of` and severity.
    """

    def __init__(self, check: GlobalsCheck, script: Script, ordinary: OrdinaryTrials, accepted: AcceptedNames) -> None:
        """Make all runs through ``check``."""
        self.tally = Tally()
        self.tried = 0
        self.warnings: dict[tuple[str, Severity], list[str]] = {}
        self._globals = check
        self._script = script
        self._ordinary = ordinary
        self._accepted = accepted
        # A judge caches the runs with which it compares a race. Those of an extra trial send their calls to one node,
        # so the cache of the ordinary judge would not fit.
        self._judge = Judge(check.run_extra, script)
        self._reopened = 0
        """The number of trials that have survived only by opening a broken stream of the test again."""

    def attempt(self, faults: Faults) -> Judgement | None:
        """Run and count the trial of ``faults``, and return its verdict; None if it can show nothing."""
        trial = Trial.of(faults, self._script)
        if not self._judge.is_worth_running(trial):
            return None
        judgement = self._try(trial)
        self.tally.add(judgement)
        return judgement

    def look_again(self, faults: Faults) -> Judgement:
        """Repeat an undecided ordinary trial as an extra one, and return its verdict."""
        as_extra = tuple(fault._replace(as_extra=True) for fault in faults)
        judgement = self._try(Trial.of(as_extra, self._script))
        if judgement.verdict is Verdict.SURVIVED:
            self._ordinary.tally.count_as_survived(faults)
        return judgement

    def investigate(self, failure: Judgement) -> Finding | None:
        """Return the finding of a failed trial, unless the user has accepted it, or is already warned of it."""
        run = failure.run
        severity = severity_of(failure)
        if self.has_warned_of(signature_of(run), severity):
            return None
        site = failed_call(run, self._script)
        # The names by which ``swimring_accept`` silences the warning, the most useful first.
        names = [] if severity is Severity.FAILS_ALWAYS else [*(site.names if site else ()), *run.names]
        name = self._accepted.first_of(names)
        if name is not None:
            self._accepted.count(name, [run.fault])
            return None
        if site in self._ordinary.warnings:
            return None
        report = report_on(failure, self._globals.run_extra, self._script, names)
        return Finding(run, report, severity)

    def warn(self, finding: Finding) -> None:
        """Keep ``finding`` as a warning. Dropping trials here would change which ordinary ones fit into the budget."""
        self.warnings[signature_of(finding.run), finding.severity] = finding.as_warning()

    def has_warned_of(self, signature: str, severity: Severity = Severity.FAILS_IF_STRICT) -> bool:
        """Return whether a warning has this ``signature``, and is at least as grave. A milder one hides nothing."""
        return any((signature, shown) in self.warnings for shown in (severity, Severity.FAILS_IF_STRICT))

    def warn_of_timeout(self, error: RunTimedOut) -> None:
        """Report that the extra trials have ended early."""
        headline = "warns with a timeout, which has ended the extra trials"
        self.warnings["timeout", Severity.NEVER_FAILS] = [headline, str(error)]

    def summary(self) -> Iterator[str]:
        """Yield the counts, and what the trials leave open."""
        if self.tally.tried:
            yield f"{self.tally.survived} of {self.tally.tried} extra faults survived"
            for line in self.tally.other_lines():
                yield f"    {line}"
        if self._reopened:
            yield (
                f"not tried: the rest of the test in {self._reopened} of the trials, where its own stream broke; "
                "the call was only opened again"
            )

    def _try(self, trial: Trial) -> Judgement:
        self.tried += 1
        judgement = self._judge.judge(trial)
        run = judgement.run
        if judgement.verdict is Verdict.SURVIVED and run.reopening is not None:
            self._reopened += 1
        if run.errors and run.stream is not StreamEnd.SERVED_AGAIN:
            # Check the globals whatever the verdict is: a broken one also fails the judge's runs without the fault,
            # which then seem to explain the trial. If a stream was served again, the error was only that of its break.
            return self._globals.run_and_blame() or judgement
        return judgement
