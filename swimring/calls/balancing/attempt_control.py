"""*Client-side throttling*: a caller holds its attempts back from a node that has refused it for load.

A refusal costs the node time, too. If callers only repeated refused calls, their retries would keep the node overloaded
after the cause has gone (a *retry storm*, or *metastable failure*). So a refusal creates a `CallBudget`, a token bucket
that only answers refill:

    caller                                       node, with capacity for 100 calls a second
    1,000 calls a second ----------------------> answers 100, refuses 900
    a budget: each attempt takes a token,
    each answer returns 1.5
    150 attempts a second ---------------------> answers 100, refuses 50; the other calls wait in the caller

Invariant: a budget holds back only calls like the refused one: those for the same node and the same key, handler or
service, with a similar ``time``. The ``time`` of a call is the seconds that it has left until its deadline. Each
attempt that has taken a token is reported to `ended`, also after a cancellation. Without a refusal there is no budget,
and a call only has to check the flag `is_alert`.

Budgets exist only in the caller. They make no member suspect and move no key, so a caller with a fault of its own
misleads no other one. `AttemptControl` also reports each attempt to two other objects. `OwnerBreakers` has circuit
breakers, which fail calls to a silent node at once, and let a single attempt pass now and then as a probe.
`NodeSelection` measures the cost of each node (its latency and load), to choose one for calls without a key.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any, Final
lazy import random

from swimring.calls.one_call.outgoing_call import OutgoingCall
from swimring.calls.tasks.event_loop import Event, EventLoop
from swimring.errors import CallError, ConnectionLost, DeadlineExceeded, Overloaded, Unreachable
from swimring.identity import NodeId
from swimring.instrument import Instrument, Instruments
from swimring.policies import LATE, PROOF_LASTS, SIMILAR, Attempts, AttemptTimedOut, is_for_load

from .node_selection import NodeSelection
from .owner_breakers import OwnerBreakers

MAX_BUDGETS: Final = 1024
"""The most budgets of one caller. Beyond them, a refused call only backs off before its next attempt."""

type _Subject = tuple[str, str, str, object]
"""What a budget applies to: the service, the name of the node, the limit that has refused, and its subject.

The limit is "key" with the key as its subject, "handler" with the command, or "load" with None for the whole service.
The budget for attempts that have timed out is ``(service, "", "attempt", None)``, and applies to all nodes.
"""

FIRST_TOKENS: Final = 10.0
EARNED: Final = 1.5
"""Tokens that an answer returns. With 1.1, a caller takes too long to find the capacity of a handler."""
FREE_AFTER: Final = 0.05
"""Seconds after the last refusal from which on one attempt may be in flight without a token."""


class CallBudget:
    """A token bucket for the attempts at one node, handler or key that has refused a call for load.

    Sending an attempt takes a token, so calls that wait between two attempts cannot escape the budget. Of the calls
    that wait for a token, the newest gets the next one, because it has the most time left.
    """

    def __init__(self, event_loop: EventLoop, limit: str) -> None:
        """Begin with 10 tokens. ``limit`` is the limit that the node's refusals name. Call `refused` next."""
        self.limit: Final = limit
        self.time = 0.0
        """The most seconds that a refused call had left. Calls with far more time are not held back."""
        self.until = -math.inf
        """When this budget expires. Each refusal puts that off."""
        self._event_loop = event_loop
        self._tokens = FIRST_TOKENS
        self._in_flight = 0
        self._free_at = -math.inf
        self._waiting: OrderedDict[Event, None] = OrderedDict()
        self._granted: dict[Event, float] = {}  # the tokens of calls that are woken and have not run yet

    def refused(self, *, time: float, now: float) -> None:
        """Record the refusal of a call that had ``time`` seconds left."""
        self.time = max(self.time, time)
        self.until = now + PROOF_LASTS  # 10 s, for which a sign of overload counts
        self._free_at = now + FREE_AFTER

    def take_nowait(self, *, now: float) -> bool:
        """Return whether an attempt may be sent at once. If so, `end_attempt` has to follow."""
        if self._tokens < 1 and (self._in_flight or now < self._free_at):
            return False
        self._take()
        return True

    async def take(self, *, is_repeated: bool, deadline: float = math.inf) -> None:
        """Wait until an attempt may be sent, or the budget ends. `end_attempt` has to follow, unless this is cancelled.

        A call that ``is_repeated`` is older than first attempts, so it waits behind them. ``deadline`` is when
        the call is cancelled.
        """
        event_loop = self._event_loop
        granted = self._event_loop.event()
        self._waiting[granted] = None
        self._waiting.move_to_end(granted, last=not is_repeated)
        self._grant()
        try:
            while granted in self._waiting and event_loop.now() < self.until:
                # A cancel scope is needed only if the budget expires before the call's deadline. Under overload most
                # calls end in this wait, and a scope for each would make up a third of their cost.
                with event_loop.scope(deadline=self.until) if self.until < deadline else nullcontext():
                    await granted.wait()
            # The call was let through without a token, which is allowed only `FREE_AFTER` after the last refusal.
            if self._granted.get(granted) == 0:
                await event_loop.sleep_until(self._free_at)
        except BaseException:
            self._waiting.pop(granted, None)
            if granted in self._granted:
                self.end_attempt(self._granted.pop(granted))
            raise
        # If the budget has expired during the wait, the call goes on without a grant.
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
        # If no attempt is in flight, one may go without a token. Otherwise an empty bucket would get no more answers,
        # and would stay empty.
        while self._waiting and (self._tokens >= 1 or not self._in_flight):
            granted, _ = self._waiting.popitem()
            self._granted[granted] = self._take()
            granted.set()

    def _take(self) -> float:
        self._in_flight += 1
        token = 1.0 if self._tokens >= 1 else 0.0
        self._tokens -= token
        return token


class AttemptControl:
    """The budgets, breakers and costs of one caller."""

    def __init__(
        self,
        *,
        event_loop: EventLoop,
        rng: random.Random,
        instruments: Instruments,
        load_control: bool = True,
        fail_fast: bool = False,
    ) -> None:
        """Without ``load_control`` there are no budgets and costs. Only ``fail_fast`` has breakers."""
        self.is_alert = False
        """Whether there is any budget or breaker. If not, an answer need not be reported."""
        self.selection: Final = NodeSelection(clock=event_loop.now, instruments=instruments, by_cost=load_control)
        self._event_loop = event_loop
        self._instruments = instruments
        self._load_control = load_control
        self._fail_fast = fail_fast
        self._budgets: dict[_Subject, CallBudget] = {}
        self._breakers = OwnerBreakers(rng, instruments)
        self._swept = -math.inf

    def restrains(self, call: OutgoingCall, node: NodeId) -> bool:
        """Return whether an attempt of ``call`` at ``node`` has to be made by `attempt`."""
        now = self._event_loop.now()
        self._sweep(now)
        budget = self._budget(call, node, time=min(call.own_deadline, self._event_loop.deadline()) - now, now=now)
        return budget is not None or (call.ns, node) in self._breakers

    async def attempt(
        self, call: OutgoingCall, node: NodeId, send: Callable[[], Awaitable[Any]], attempts: Attempts, *, is_here: bool
    ) -> Any:
        """Make one attempt of a request without streams by ``send``, when budget and breaker allow it.

        ``is_here`` is whether it is a call without a key that a node makes to itself, which is never refused.

        Raises:
            CallError: the outcome. With ``fail_fast`` also `Overloaded` or `CircuitOpen` in place of an attempt.
        """
        event_loop = self._event_loop
        now = self._event_loop.now()
        call.remaining = attempts.deadline - now
        budget = breaker = None
        if self.is_alert:
            self._sweep(now)
            breaker = self._breakers.check(call, node, now=now)
            budget = None if is_here else self._budget(call, node, time=call.remaining, now=now)
            # Attempts that follow a time-out share one budget for the service. If all its nodes are slow, each call
            # would else multiply the load by going from node to node.
            if isinstance(attempts.error, AttemptTimedOut):
                budget = self._budgets.get((call.ns, "", "attempt", None))
        is_probe = breaker is not None and breaker.begin(now=now)
        # `taken` and `began` are set only when the attempt is sent: a call that gives up its wait is not reported.
        taken = None
        measure = None
        failure = None
        began = math.inf
        try:
            if budget is not None and not budget.take_nowait(now=now):
                await self._wait_token(call, node, budget, attempts)
            taken, began = budget, event_loop.now()
            if call.key is None and not (is_here or call.options.forward):  # only then has this caller chosen the node
                measure = self.selection.begin_attempt(call.ns, node)
            return await (
                send() if call.options.attempt_within == math.inf else self._send_within_limit(call, node, send)
            )
        except BaseException as error:
            failure = error
            raise
        finally:
            if measure is not None:
                measure(failure, attempts.deadline)
            # A success matters only if it has taken a token, or if a budget or breaker has appeared during the attempt.
            if began != math.inf and (failure is not None or taken is not None or self.is_alert):
                self.ended(call, node, failure, began=began, taken=taken, is_probe=is_probe)
            elif is_probe and breaker is not None:  # a probe that was never sent must not keep the next one out
                breaker.end(is_probe=True, failed=None, key=call.key, now=now)
            failure = None  # its traceback refers to this frame

    def ended(
        self,
        call: OutgoingCall,
        node: NodeId,
        error: BaseException | None,
        *,
        began: float,
        taken: CallBudget | None = None,
        is_probe: bool = False,
    ) -> None:
        """Take in the outcome of an attempt. ``taken`` is the budget that has allowed it."""
        now = self._event_loop.now()
        is_answer = error is None or _is_answer(error, node)
        earned = EARNED if is_answer and not is_for_load(error) else 0.0  # a handler's error shows capacity, too
        if isinstance(error, AttemptTimedOut):
            self._note_refusal((call.ns, "", "attempt", None), time=math.inf, now=now)
        elif is_for_load(error):
            assert isinstance(error, Overloaded)
            assert error.limit is not None
            # The budget is as narrow as the refusal, so that one hot key does not hold back the others of its node.
            if error.limit == "key":
                about = call.key
            elif error.limit == "handler":
                about = call.cmd
            else:
                about = None
            self._note_refusal((call.ns, node.name, error.limit, about), time=call.remaining, now=now)
        if taken is not None:
            taken.end_attempt(earned)
        elif earned and (budget := self._budget(call, node, time=call.remaining, now=now)) is not None:
            budget.earn(earned)  # it was sent before the budget existed, and its answer shows capacity as well
        if self._fail_fast and call.key is not None:  # a call without a key avoids a sick node by `NodeSelection`
            if is_answer:
                self._breakers.answered(call, node)
            else:
                self._breakers.unanswered(call, node, error, waited=now - began, is_probe=is_probe, now=now)
                self.is_alert = self.is_alert or bool(self._breakers)

    async def _send_within_limit(self, call: OutgoingCall, node: NodeId, send: Callable[[], Awaitable[Any]]) -> Any:
        """Give up an attempt after its own limit, if another one is safe and the call has time for it."""
        event_loop = self._event_loop
        began = event_loop.now()
        ends = began + call.options.attempt_within
        # A call with a key has no other node to try, and one that is not idempotent may not run twice.
        if call.key is not None or not call.idempotent or ends >= event_loop.deadline():
            return await send()
        with event_loop.scope(deadline=ends):
            try:
                return await send()
            except DeadlineExceeded:
                # The limit travels as the deadline, so the other side may be the first to notice. An error that comes
                # much earlier is about a deadline inside the handler, and is the answer.
                if event_loop.now() - began < LATE * call.options.attempt_within:
                    raise
        raise AttemptTimedOut(
            f"no answer within {call.options.attempt_within:g} s, the limit of an attempt", owner=node.name
        )

    # --------------------------------------------------------------------------------------------------- the budgets

    def _budget(self, call: OutgoingCall, node: NodeId, *, time: float, now: float) -> CallBudget | None:
        """Return the narrowest budget that holds for an attempt with that ``time``."""
        for limit, about in (("key", call.key), ("handler", call.cmd), ("load", None)):
            budget = self._budgets.get((call.ns, node.name, limit, about))
            # A node that is too slow for calls of 1 s may be in time for a batch that has a minute. `SIMILAR` is 2.
            if budget is not None and now < budget.until and time <= SIMILAR * budget.time:
                return budget
        return None

    def _note_refusal(self, subject: _Subject, *, time: float, now: float) -> None:
        budget = self._budgets.get(subject)
        if budget is None or now >= budget.until:  # one that has ended may not be swept yet; its tokens are stale
            if not self._load_control or (budget is None and len(self._budgets) >= MAX_BUDGETS):
                return
            budget = self._budgets[subject] = CallBudget(self._event_loop, subject[2])
            self.is_alert = True
        budget.refused(time=time, now=now)

    async def _wait_token(self, call: OutgoingCall, node: NodeId, budget: CallBudget, attempts: Attempts) -> None:
        refusal = Overloaded("the node has more calls than it answers in time", key=call.key, owner=node.name)
        refusal.limit = "load" if budget.limit == "attempt" else budget.limit
        began = self._event_loop.now()
        try:
            if self._fail_fast:
                refusal.retry_after = FREE_AFTER
                raise refusal
            attempts.refusal = attempts.refusal or refusal  # the cause, if the deadline passes in this wait
            # The newest call gets the next token, so a repeated call waits behind those that make their first attempt.
            await budget.take(is_repeated=attempts.count > 1, deadline=attempts.deadline)
        finally:
            del refusal  # its traceback refers to this frame
            held = self._event_loop.now() - began
            self._instruments.notify(Instrument.call_held, call.ns, call.cmd, node.name, held)
            if call.span is not None:
                call.span.report("held", f"{budget.limit}: {held:.3f} s")

    def _sweep(self, now: float) -> None:
        """Drop what has ended, once a second."""
        if now >= self._swept + 1.0:
            self._swept = now
            self._budgets = {subject: budget for subject, budget in self._budgets.items() if now < budget.until}
            self._breakers.sweep(now=now)
            self.is_alert = bool(self._budgets or self._breakers)


def _is_answer(error: BaseException, node: NodeId) -> bool:
    """Return whether ``node`` has sent ``error`` in time. Errors of calls that its handler has made are answers."""
    # `ConnectionLost` is an answer if the handler has lost a connection of its own, to a third node. If this caller has
    # lost the connection, the error names no node yet, or the called one. Subclasses such as `OwnershipLost` were sent
    # by the node, so they are left to the last line.
    if type(error) is ConnectionLost:
        return error.lost_node is not None and error.lost_node[0] != node.name
    if isinstance(error, Unreachable):  # it has `maybe_executed` only if a call of the handler has raised it
        return error.maybe_executed
    return isinstance(error, CallError) and not isinstance(error, DeadlineExceeded)
