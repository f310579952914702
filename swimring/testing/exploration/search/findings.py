"""What a search has found so far: the counts of its trials, its warnings, and the accepted names."""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import NamedTuple

from .faults import REPLY, Faults, Kind, PointFault
from .reports import failure_of
from .runs import Run, Trial
from .script import Site
from .symptoms import signature_of
from .verdicts import Judgement, Severity, Verdict


class Finding(NamedTuple):
    """A failed trial that the user gets to see."""

    run: Run
    report: list[str]
    severity: Severity
    site: Site | None = None
    """The call whose fallback may explain it. Only the warning of an ordinary trial has one."""

    def as_warning(self) -> list[str]:
        """Return the lines of its warning, the headline first."""
        return [f"warns with {self.run.description}", *self.report]


class Tally:
    """The verdicts on the ordinary trials, or the extra ones. It keeps no runs, since each holds a whole cluster."""

    def __init__(self) -> None:
        """Begin without trials."""
        self._counts = Counter[Verdict]()
        self._reasons: dict[Faults, tuple[str, str]] = {}
        """Why each undecided trial is undecided, and how the test has ended there if it has failed or hung."""
        self._second_looks: list[tuple[str, Faults]] = []
        """The undecided trials that wait for a second look, each as the signature of its failure and its faults."""

    @property
    def tried(self) -> int:
        """The number of all trials."""
        return self._counts.total()

    @property
    def survived(self) -> int:
        """The number of trials that the test has survived."""
        return self._counts[Verdict.SURVIVED]

    @property
    def undecided(self) -> list[Faults]:
        """The faults of each undecided trial."""
        return list(self._reasons)

    def add(self, judgement: Judgement) -> None:
        """Count a trial."""
        self._counts[judgement.verdict] += 1
        if judgement.verdict is not Verdict.UNDECIDED:
            return
        run = judgement.run
        ending = failure_of(run, shows_assertion=False) if run.hang or run.errors else ""
        self._reasons[run.trial.faults] = judgement.reason, ending
        if judgement.needs_second_look:
            self._second_looks.append((signature_of(run), run.trial.faults))

    def pop_second_look(self, *, is_shown: Callable[[str], bool]) -> Faults:
        """Return the next trial that needs one, unless its signature ``is_shown`` already; nothing if none is left."""
        while self._second_looks:
            signature, faults = self._second_looks.pop(0)
            if not is_shown(signature):
                return faults
        return ()

    def count_as_survived(self, faults: Faults) -> None:
        """Count an undecided trial as survived, because a second look has shown that."""
        del self._reasons[faults]
        self._counts[Verdict.UNDECIDED] -= 1
        self._counts[Verdict.SURVIVED] += 1

    def other_lines(self) -> Iterator[str]:
        """Yield the counts of the trials that were not survived. Each reason for no decision has its first trial."""
        by_reason: dict[str, list[Faults]] = {}
        for faults, (reason, _) in self._reasons.items():
            by_reason.setdefault(reason, []).append(faults)
        for reason, trials in by_reason.items():
            example = trials[0]
            yield f"{len(trials)} undecided, because {reason}; such as {Trial(faults=example)}"
            _, ending = self._reasons[example]
            if ending:
                yield f"    that trial, which proves no bug, ends {ending}"
        if failed := self._counts[Verdict.FAILS]:
            yield f"{failed} led to a warning, or were accepted"
        if void := self._counts[Verdict.VOID]:
            yield f"{void} showed nothing, because the test ended too early"


class AcceptedNames:
    """The names for which the mark ``swimring_accept`` silences warnings, and how many trials each has left out."""

    def __init__(self, names: Iterable[str]) -> None:
        """Begin without trials."""
        self._left_out = dict.fromkeys(names, 0)
        self._lost_replies = Counter[str]()

    def __iter__(self) -> Iterator[str]:
        return iter(self._left_out)

    def first_of(self, names: Iterable[str]) -> str | None:
        """Return the first of ``names`` that is accepted."""
        return next((name for name in names if name in self._left_out), None)

    def count(self, name: str, faults: Sequence[PointFault]) -> None:
        """Count a trial for each of ``faults`` as left out by ``name``."""
        self._left_out[name] += len(faults)
        self._lost_replies[name] += sum(fault.kind is Kind.LOSE and fault.point.startswith(REPLY) for fault in faults)

    def lines(self, reached: Container[str]) -> Iterator[str]:
        """Yield a line for each name that the test has ``reached``. The mark of a module need not fit each test."""
        for name, count in self._left_out.items():
            if name not in reached:
                continue
            trials = "1 trial" if count == 1 else f"{count} trials"
            line = f"accepted: {name} ({trials} left out)"
            if self._lost_replies[name]:  # the user has accepted a fallback, and may not have thought of this case
                line += (
                    f"; {self._lost_replies[name]} with a lost reply, after which the call has run although it raises. "
                    "Without the mark, a warning shows whether that leaves work half done"
                )
            yield line
