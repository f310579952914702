"""The circuit breakers of a caller with ``fail_fast``: one for each service and owner that has stopped answering.

If the owner of a key hangs, each call to it waits for its whole deadline, until gossip declares that node dead. A web
server would run out of workers meanwhile. So after five attempts without an answer, further calls to that owner fail at
once with `CircuitOpen`, and only a single probe passes now and then. Any answer removes the breaker.

A breaker keeps out only calls that are about as impatient as those that have failed: see `_OwnerBreaker.holds_up_to`.
"""

import math
from typing import Final
lazy import random

from swimring.calls.one_call.outgoing_call import OutgoingCall
from swimring.errors import CallError, CircuitOpen, ConnectionLost, Unreachable
from swimring.identity import NodeId
from swimring.instrument import Instrument, Instruments
from swimring.policies import LATE, SIMILAR, CircuitBreaker

MAX_BREAKERS: Final = 1024
"""Breakers of one caller. Calls to further silent owners wait for their deadline."""

_SILENT_ATTEMPTS: Final = 5
_LONG_WAIT: Final = 1.0
"""Seconds after which an attempt that is cancelled before its deadline counts as one without an answer."""
_BREAKER_LASTS: Final = 120.0
"""Seconds without an attempt after which a breaker is dropped."""


class _OwnerBreaker(CircuitBreaker):
    used = 0.0
    """When an attempt has last ended without an answer."""
    holds_up_to = 0.0
    """The longest time until the deadline of a call that it keeps out."""


class OwnerBreakers:
    """A breaker exists from the first attempt without an answer until the next answer."""

    def __init__(self, rng: random.Random, instruments: Instruments) -> None:
        """Start without breakers."""
        self._rng = rng
        self._instruments = instruments
        self._breakers: dict[tuple[str, NodeId], _OwnerBreaker] = {}

    def __len__(self) -> int:
        return len(self._breakers)

    def __contains__(self, service_and_node: tuple[str, NodeId]) -> bool:
        return service_and_node in self._breakers

    def check(self, call: OutgoingCall, node: NodeId, *, now: float) -> CircuitBreaker | None:
        """Return the breaker that the attempt passes, if there is one; raises `CircuitOpen` if it may not."""
        if call.key is None or (call.ns, node) not in self._breakers:
            return None
        breaker = self._breakers[call.ns, node]
        if call.remaining > breaker.holds_up_to:
            return None
        if wait := breaker.wait(now=now):
            self._instruments.notify(Instrument.node_avoided, call.ns, node.name, "breaker")
            reason = f"{node.name} has not answered the last calls of {call.ns!r}"
            raise CircuitOpen(reason, key=call.key, owner=node.name, retry_after=wait)
        return breaker

    def answered(self, call: OutgoingCall, node: NodeId) -> None:
        """Close the breaker: any answer, also an error, shows that ``node`` is there."""
        self._breakers.pop((call.ns, node), None)

    def unanswered(
        self,
        call: OutgoingCall,
        node: NodeId,
        error: BaseException | None,
        *,
        waited: float,
        is_probe: bool,
        now: float,
    ) -> None:
        """Count an attempt without an answer. One that its caller has cancelled early shows nothing about ``node``."""
        # Silence is a failed attempt, or a wait of a second or of 90 % (`LATE`) of the time that the call had.
        is_silence = isinstance(error, CallError) or waited >= min(_LONG_WAIT, LATE * call.remaining)
        if (call.ns, node) in self._breakers:
            breaker = self._breakers[call.ns, node]
        elif is_silence and len(self._breakers) < MAX_BREAKERS:
            breaker = _OwnerBreaker(window=_SILENT_ATTEMPTS, failures=_SILENT_ATTEMPTS, rng=self._rng)
        else:
            return
        self._breakers[call.ns, node] = breaker
        breaker.used = now
        if is_silence:
            # That an owner misses deadlines of 30 ms says nothing about calls that have a second. So such a miss keeps
            # out only calls with at most twice (`SIMILAR`) its time.
            is_hasty = call.remaining < _LONG_WAIT and not isinstance(error, ConnectionLost | Unreachable)
            breaker.holds_up_to = max(breaker.holds_up_to, SIMILAR * call.remaining if is_hasty else math.inf)
        failed = True if is_silence else None  # never a success: that would be an answer
        breaker.end(is_probe=is_probe, failed=failed, key=call.key, now=now)

    def sweep(self, *, now: float) -> None:
        """Drop the breakers that no attempt has used for two minutes."""
        self._breakers = {
            name: breaker for name, breaker in self._breakers.items() if now < breaker.used + _BREAKER_LASTS
        }
