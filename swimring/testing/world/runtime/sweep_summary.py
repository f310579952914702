"""Count what the runs of a sweep have reached: the situations that a test marks, and the faults of each kind.

A sweep runs one test under many seeds. One that passes proves little if the hard case never occurred. The idea is that
of Antithesis' "sometimes".
"""

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Self

from swimring.errors import ConfigError


class NeverReached(AssertionError):
    """A situation that the test marks with `sometimes` has occurred under no seed of a sweep."""


@dataclass(slots=True)
class SweepSummary:
    """What some simulations have reached.

    Attributes:
        runs: the number of simulations.
        situations: for each situation of `sometimes`, the number of simulations in which it occurred.
        faults: for each kind of fault of a cluster, how often it happened in all simulations.
        repeats: how many calls of durable keys were repeated after they had taken effect, because a fault lost their
            answers. Only such a call shows a handler that counts twice. None if no durable key was written.
    """

    runs: int = 0
    situations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    repeats: int | None = None

    @classmethod
    def expecting(cls, situations: Iterable[str]) -> Self:
        """Return an empty summary in which ``situations`` have not occurred yet."""
        return cls(situations=Counter(dict.fromkeys(map(checked_situation, situations), 0)))

    def add(self, other: SweepSummary) -> None:
        """Add the counts of ``other``."""
        self.runs += other.runs
        self.situations.update(other.situations)
        self.faults.update(other.faults)
        if other.repeats is not None:
            self.repeats = (self.repeats or 0) + other.repeats

    def to_json(self) -> dict[str, Any]:
        """Return the arguments of an equal summary."""
        arguments = {"runs": self.runs, "situations": dict(self.situations), "faults": dict(self.faults)}
        if self.repeats is not None:
            arguments["repeats"] = self.repeats
        return arguments

    def lines(self) -> list[str]:
        """Format the counts."""
        faults = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        lines = [f"faults: {faults or 'none'}"]
        if self.faults and self.repeats is not None:
            line = f"calls that were repeated after they had taken effect: {self.repeats}"
            if not self.repeats:
                line += ", so a handler that counts twice would pass; try more seeds, or more calls"
            lines.append(line)
        for name, count in sorted(self.situations.items()):
            lines.append(f"in {count} of {self.runs} runs: {name}")
        return lines

    def check(self) -> None:
        """Check that each situation has occurred.

        Raises:
            NeverReached: one has not.
        """
        if missing := sorted(name for name, count in self.situations.items() if not count):
            raise NeverReached(f"in none of {self.runs} runs did this occur: {'; '.join(missing)}")


_collecting: Final[list[SweepSummary]] = []
"""The summaries of the open `collected_in` blocks. Each simulation is added to all of them."""


def checked_situation(situation: object) -> str:
    """Return ``situation``, or raise `ConfigError` if it is no text."""
    if not (isinstance(situation, str) and situation):
        raise ConfigError(
            "situation", situation, 'a few words first, as in sometimes("a vote was repeated", tries > 1)'
        )
    return situation


@contextlib.contextmanager
def sweep_summary(*situations: str) -> Iterator[SweepSummary]:
    """Count what the simulations within the block reach, for a loop over seeds of your own.

    The summary counts the situations of ``sometimes``, and the faults, including those that others cause: a power cut
    adds one ``freeze`` for each machine.

    Raises:
        NeverReached: at the end of the block, one of ``situations`` or of those of `sometimes` has never occurred.
    """
    with collected_in(summary := SweepSummary.expecting(situations)):
        yield summary
    summary.check()


@contextlib.contextmanager
def collected_in(summary: SweepSummary) -> Iterator[None]:
    """Add the simulations within the block to ``summary``."""
    _collecting.append(summary)
    try:
        yield
    finally:
        _collecting.pop()


@contextlib.contextmanager
def counted_run(run: SweepSummary) -> Iterator[None]:
    """At the end of the block, add the counts of one simulation to all summaries."""
    try:
        yield
    finally:
        for summary in _collecting:
            summary.add(run)
