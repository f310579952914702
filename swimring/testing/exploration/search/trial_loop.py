"""The one loop that drives the trials of a test, and the result in which it ends.

A strict search mixes ordinary and extra trials. Any other search runs the extra ones last.

Each verdict comes to `Search._settle`, which alone makes a failure or a warning of it. Follow one hang, in a program
that keeps a semaphore when a call is refused:

    OrdinaryTrials.attempt    the row `has_tolerated_hang` of `verdicts.RULES` says undecided
    Tally.add                 its row in `verdicts._SECOND_LOOK` says yes, so the trial is queued
    ExtraTrials.look_again    now `Trial.fails_by_hang`, the last rule applies, and the control runs pass: it fails
    ExtraTrials.investigate   the call is not accepted, and no warning has that signature: a `Finding`
    verdicts.severity_of      the trial is extra, so it fails a strict search, and is a warning in any other
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, TypeAlias

import pytest

from .agenda import Family
from .extra_trials import ExtraTrials
from .faults import is_extra
from .findings import AcceptedNames, Finding
from .globals_check import GlobalsCheck
from .kinds import agenda_for
from .ordinary_trials import OrdinaryTrials
from .reports import blind_spots
from .runs import RunTimedOut, RunTrial, Trial
from .script import Script
from .verdicts import BREAKS_A_GLOBAL, Judgement, Verdict

_ON_CLIENTS: Final = (
    "if the test's HTTP client gives up, let it wait and try the next node: "
    'see "Explore a web service" in docs/guide/testing.md, or the tests of `swimring new --template web`'
)


class Passed(NamedTuple):
    """The test has passed, maybe with warnings."""


class NoVerdict(NamedTuple):
    """The test has neither passed nor failed."""

    reason: str
    can_run_again: bool = True
    """False if a further run in this process would fail even without a fault."""
    advice: str = ""


Result: TypeAlias = Passed | Finding | NoVerdict
"""A `Finding` has failed the test."""


def record_script(run_trial: RunTrial) -> Script | NoVerdict:
    """Run the test without faults, and return its script, or why it cannot be explored."""
    first = run_trial(Trial())
    is_skipped = any(isinstance(error, pytest.skip.Exception) for error in first.errors)
    if not first.has_started or is_skipped:
        return NoVerdict("it does not run")
    if first.record.has_own_faults:
        return NoVerdict("it has faults of its own: sweep it with --swimring-seeds")
    if first.errors:  # the "extra member" is a node that sends the test's calls, so that no crash hits their caller
        error = type(first.errors[0]).__name__
        return NoVerdict(f"it fails without a fault when an extra member sends its calls ({error})")
    if run_trial(Trial()).errors:  # every trial would then fail, too
        return NoVerdict("it fails when it runs a second time: reset the globals that it changes", can_run_again=False)
    return first.record


class Search:
    """The trials of one test. Only `run` runs any."""

    def __init__(
        self, run_trial: RunTrial, script: Script, *, most_trials: int, is_strict: bool, accepted: Iterable[str]
    ) -> None:
        """Allow ``most_trials`` ordinary trials and half as many extra ones. ``accepted`` names get no warning."""
        self._script = script
        self._most_trials = most_trials
        self._is_strict = is_strict
        self._agenda = agenda_for(script)
        self._accepted = AcceptedNames(accepted)
        self._globals = GlobalsCheck(run_trial, script)
        self._ordinary = OrdinaryTrials(self._globals.run_ordinary, script, self._agenda, self._accepted)
        self._extra = ExtraTrials(self._globals, script, self._ordinary, self._accepted)

    def run(self) -> Result:
        """Search until a trial fails the test, or none is left.

        Raises:
            RunTimedOut: in a trial that could have failed the test.
        """
        try:
            if self._is_strict:  # any trial can fail the test, so the likeliest go first, ordinary or extra
                failure = self._try_all(with_extra=True)
            else:
                failure = self._try_ordinary_first()
            return failure or self._check_globals() or self._conclude()
        finally:
            self._globals.close()

    def _try_ordinary_first(self) -> Finding | None:
        """Run the trials of a search that is not strict, and return the finding that fails the test."""
        failure = self._try_all(with_extra=False)
        if failure is not None:
            return failure
        if not self._globals.run_without_faults():
            # An ordinary trial has broken a global. Extra trials would show nothing, and pytest's own run will fail.
            return None
        try:
            return self._try_all(with_extra=True)  # only extra trials are left
        except RunTimedOut as error:
            self._extra.warn_of_timeout(error)
        return None

    def _try_all(self, *, with_extra: bool) -> Finding | None:
        """Run one trial after the other, second looks first. Return the first finding that fails the test."""
        failure = None
        while failure is None and not self._globals.is_broken:
            if with_extra:
                second_look = self._ordinary.tally.pop_second_look(is_shown=self._extra.has_warned_of)
                if second_look:
                    failure = self._settle(self._extra, self._extra.look_again(second_look))
                    continue
            faults = self._agenda.pop(
                ordinary=self._ordinary.tally.tried < self._most_trials,
                extra=with_extra and self._extra.tally.tried < self._most_trials // 2,
            )
            if not faults:
                break
            trials = self._extra if is_extra(faults) else self._ordinary
            failure = self._settle(trials, trials.attempt(faults))
        return failure

    def _check_globals(self) -> Finding | None:
        """Blame the last extra trial if the test now fails without a fault. Return that if it fails the test."""
        return self._settle(self._extra, self._globals.run_and_blame())

    def _settle(self, trials: OrdinaryTrials | ExtraTrials, judgement: Judgement | None) -> Finding | None:
        """Return the finding of ``judgement`` if it fails the test. Otherwise warn of it, if there is one."""
        if judgement is None or judgement.verdict is not Verdict.FAILS:
            return None
        finding = trials.investigate(judgement)
        if finding is None:  # the user has accepted it, or is already warned of it
            return None
        if finding.severity.fails(is_strict=self._is_strict):
            return finding
        trials.warn(finding)
        return None

    def _conclude(self) -> Passed | NoVerdict:
        """Return the result of a test that no trial has failed."""
        if self._globals.is_broken:
            return NoVerdict(BREAKS_A_GLOBAL, can_run_again=False)
        undecided = self._ordinary.tally.undecided
        # A warning counts for the test, since a fallback may be the program's way to survive.
        in_favour = self._ordinary.tally.survived + len(self._ordinary.warnings)
        # A test seldom catches an error that is injected into a call, so such trials are often undecided, and do not
        # count against it. Only undecided crashes, partitions, pauses and freezes do.
        against = sum(faults[0].is_host_fault for faults in undecided)
        if in_favour > against:
            return Passed()
        if not undecided:
            return NoVerdict("no fault falls before its end")
        return NoVerdict("too many faults are undecided", advice=_ON_CLIENTS if self._script.has_own_requests else "")

    # ------------------------------------------------------------------------------------ what the user gets to read

    @property
    def ordinary_tried(self) -> int:
        """The number of ordinary trials so far."""
        return self._ordinary.tally.tried

    @property
    def extra_tried(self) -> int:
        """The number of extra trials so far, with the second looks."""
        return self._extra.tried

    @property
    def has_broken_a_global(self) -> bool:
        """Whether an extra trial has left the process so that the test fails without a fault."""
        return self._globals.is_broken

    def progress(self) -> str:
        """Return how far the search has come."""
        most = min(self._most_trials, self.ordinary_tried + self._agenda.ordinary_left())
        if extra := self._extra.tally.tried:
            return f"{self.ordinary_tried} of {most} faults tried, and {extra} extra"
        return f"{self.ordinary_tried} of {most} faults tried"

    def summary(self) -> Iterator[str]:
        """Yield the counts, and then what the search leaves open."""
        tally = self._ordinary.tally
        yield f"{tally.survived} of {tally.tried} faults survived"
        yield from tally.other_lines()
        if left := self._agenda.left():
            families = ", ".join(f"{family} {count}" for family, count in left.items())
            advice = ": raise --swimring-explore-faults" if left.keys() - {Family.SECOND_FAULTS.label} else ""
            yield f"{len(self._agenda)} more were left{advice} ({families})"
        yield from self._extra.summary()
        for text in blind_spots(self._script):
            yield f"not tried: {text}"

    def accepted_lines(self) -> Iterator[str]:
        """Yield how many trials each accepted name has left out."""
        return self._accepted.lines(reached=self._script.names)

    def warnings(self) -> list[list[str]]:
        """Return the lines of each warning, its headline first."""
        return [*self._ordinary.warnings.values(), *self._extra.warnings.values()]
