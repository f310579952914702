"""One class for each kind of fault: what it does, where it is tried, what follows it, and how a report explains it.

The opening of `swimring.testing` has the steps by which a kind is added.
"""

from collections.abc import Iterator
from typing import Final

from swimring.testing.exploration.search.agenda import Agenda, Candidate
from swimring.testing.exploration.search.faults import Kind
from swimring.testing.exploration.search.script import Script

from .calls import Abandon, Break, Cancel, Clog, Defer, Delay, Leave, Lose, Mute, Orphan, Outage, Refuse
from .clocks import Skew
from .early_writes import Overtake, Race
from .hosts import Blackout, Crash, Drain, Freeze, Partition, Pause, Roll, Stall
from .overlaps import Overlap, Retry
from .passages import ranked_passages
from .trial_kind import TrialKind

__all__ = ["KINDS", "agenda_for", "candidates_of"]

_IN_ORDER: Final[tuple[TrialKind, ...]] = (
    *(Crash(), Partition(), Pause(), Freeze(), Drain(), Stall(), Blackout(), Roll()),
    *(Delay(), Defer(), Refuse(), Outage(), Lose(), Break(), Mute(), Clog()),
    *(Cancel(), Abandon(), Leave(), Orphan(), Skew(), Overlap(), Retry(), Race(), Overtake()),
)
"""Of two trials in one queue that are equally likely and begin at one point, the earlier kind goes first."""
KINDS: Final = {trial_kind.kind: trial_kind for trial_kind in _IN_ORDER}
assert KINDS.keys() == set(Kind)


def candidates_of(script: Script) -> Iterator[Candidate]:
    """Yield all trials with one fault. Within a tier, the earlier ones are the likelier."""
    for passage, best_tier in ranked_passages(script):
        for trial_kind in KINDS.values():
            for candidate in trial_kind.trials_at(passage, script):
                # A greater tier is less likely, so the kind and the passage can each demote a trial.
                yield candidate._replace(tier=max(candidate.tier, best_tier))
    for trial_kind in KINDS.values():
        yield from trial_kind.trials_of(script)


def agenda_for(script: Script) -> Agenda:
    """Return the agenda with which a search begins."""
    return Agenda(candidates_of(script), has_locks=script.has_locks)
