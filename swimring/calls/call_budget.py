"""What a caller may send to a node, handler or key that has refused it for load: one attempt for each token.

Sending takes the token, so calls that wait between two attempts cannot escape the budget.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from swimring.policies import PROOF_LASTS

if TYPE_CHECKING:
    from .event_loop import Event, EventLoop

FIRST_TOKENS: Final = 10.0
EARNED: Final = 1.5
"""Tokens that an answer returns. With 1.1, a caller takes too long to find the capacity of a handler."""
FREE_AFTER: Final = 0.05
"""Seconds after the last refusal from which on one attempt may be in flight without a token."""


class CallBudget:
    """Tokens, and the calls that wait for one. The newest gets the next, because its caller waits longest."""

    def __init__(self, event_loop: EventLoop, limit: str) -> None:
        """Begin with 10 tokens. ``limit`` is that of the refusals; `refused` follows."""
        self.limit: Final = limit
        self.time = 0.0
        """The longest time of a refused call."""
        self.until = -math.inf
        """When it ends."""
        self._event_loop = event_loop
        self._tokens = FIRST_TOKENS
        self._in_flight = 0
        self._free_at = -math.inf
        self._waiting: OrderedDict[Event, None] = OrderedDict()
        self._granted: dict[Event, float] = {}  # the tokens of calls that are woken and have not run yet

    def refused(self, *, time: float, now: float) -> None:
        """Take in the refusal of a call with that ``time``."""
        self.time = max(self.time, time)
        self.until = now + PROOF_LASTS
        self._free_at = now + FREE_AFTER

    def take_nowait(self, *, now: float) -> bool:
        """Return whether an attempt may be sent at once. If so, `end_attempt` has to follow."""
        if self._tokens < 1 and (self._in_flight or now < self._free_at):
            return False
        self._take()
        return True

    async def take(self, *, is_repeated: bool, deadline: float = math.inf) -> None:
        """Wait until an attempt may be sent, or the budget ends. `end_attempt` has to follow, unless this is cancelled.

        A call that ``is_repeated`` is older than those that wait for their first attempt. ``deadline`` is when
        the call is cancelled.
        """
        event_loop = self._event_loop
        granted = self._event_loop.event()
        self._waiting[granted] = None
        self._waiting.move_to_end(granted, last=not is_repeated)
        self._grant()
        try:
            while granted in self._waiting and event_loop.now() < self.until:
                # Under overload most calls end here, and a scope would be a third of their cost.
                with event_loop.scope(deadline=self.until) if self.until < deadline else nullcontext():
                    await granted.wait()
            if self._granted.get(granted) == 0:
                await event_loop.sleep_until(self._free_at)
        except BaseException:
            self._waiting.pop(granted, None)
            if granted in self._granted:
                self.end_attempt(self._granted.pop(granted))
            raise
        if self._granted.pop(granted, None) is None:
            del self._waiting[granted]
            self._in_flight += 1

    def end_attempt(self, earned: float) -> None:
        """End an attempt that `take` or `take_nowait` has allowed."""
        self._in_flight -= 1
        self.earn(earned)

    def earn(self, tokens: float) -> None:
        """Add tokens, and let waiting calls have them."""
        self._tokens += tokens
        self._grant()

    def _grant(self) -> None:
        # Without the attempt that needs no token, nothing could earn one any more.
        while self._waiting and (self._tokens >= 1 or not self._in_flight):
            granted, _ = self._waiting.popitem()
            self._granted[granted] = self._take()
            granted.set()

    def _take(self) -> float:
        self._in_flight += 1
        token = 1.0 if self._tokens >= 1 else 0.0
        self._tokens -= token
        return token
