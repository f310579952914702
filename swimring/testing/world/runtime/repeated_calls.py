"""Count the calls that are repeated after they have taken effect.

    caller    call ------------------- ConnectionLost, repeats ------- answer
    owner          runs --- commit --x                          runs again

The database sees the commit, and the caller sees the repetition. Neither knows an id that the other has, so they are
matched by the key. Where several calls of one key are in flight, the count is an estimate.

Only such a call can reveal a handler that applies its effect twice. So the summary of a sweep (the runs of one test
under many seeds) shows the count, and warns if it is 0.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

import trio

from swimring.errors import CircuitOpen, Overloaded, Unreachable
from swimring.identity import Key, key_bytes
from swimring.instrument import Instrument
lazy from swimring.state import StateKey

from .run_counts import count_repeats
from .task_gate import current_host

_NEVER_RAN: Final = frozenset(error.__name__ for error in (Unreachable, Overloaded, CircuitOpen))
_REPEATED_WITHIN: Final = 30.0
"""Seconds after which a commit is forgotten. Some never get an answer: a reminder's, or that of a crashed caller."""


@dataclass(slots=True)
class _Commit:
    """A commit that no answer has followed."""

    at: float
    host: str
    has_lost_its_key: bool = False
    """Whether another host has served the key since. Later answers are then those of other calls."""


class RepeatedCalls(Instrument):
    """An instrument that all nodes of one simulated cluster share."""

    timed = False  # it needs no durations of calls

    def __init__(self) -> None:
        """Begin without commits."""
        self._unanswered: OrderedDict[StateKey, _Commit] = OrderedDict()
        """The oldest comes first."""

    def committed(self, host: str, state_key: StateKey) -> None:
        """Record that the database has saved the state of a key for ``host``."""
        # Adding 0 makes the summary show the count, which it omits for tests that write no durable key.
        count_repeats(0)
        self._forget_old()
        earlier = self._unanswered.get(state_key)
        if earlier is not None and earlier.host != host:
            earlier.has_lost_its_key = True
        else:
            self._unanswered[state_key] = _Commit(trio.current_time(), host)
            self._unanswered.move_to_end(state_key)

    def handler_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:  # noqa: ARG002
        """Notice that a key with an unanswered commit has another owner."""
        commit = self._commit_of(ns, key)
        if commit is not None and outcome == "ok" and current_host() != commit.host:
            commit.has_lost_its_key = True

    def call_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:  # noqa: ARG002
        """Record that a caller has its answer."""
        commit = self._commit_of(ns, key)
        if key is not None and commit is not None and outcome == "ok" and not commit.has_lost_its_key:
            del self._unanswered[ns, key_bytes(key)]

    def call_retried(self, ns: str, cmd: str, key: Key | None, reason: str) -> None:  # noqa: ARG002
        """Count the call if its key has a commit without an answer."""
        self._forget_old()
        if key is not None and reason not in _NEVER_RAN and self._commit_of(ns, key) is not None:
            del self._unanswered[ns, key_bytes(key)]
            count_repeats(1)

    def _commit_of(self, ns: str, key: Key | None) -> _Commit | None:
        if key is None or not self._unanswered:
            return None
        return self._unanswered.get((ns, key_bytes(key)))

    def _forget_old(self) -> None:
        oldest = trio.current_time() - _REPEATED_WITHIN
        while self._unanswered and next(iter(self._unanswered.values())).at < oldest:
            self._unanswered.popitem(last=False)
