"""The two sides of one program. Both twins run this code, which uses only the interfaces and errors of Trio."""

import math
from contextlib import asynccontextmanager
from contextvars import ContextVar
from itertools import cycle

import trio

from .history import History, Law
from .plans import Kind, Limit

tenant = ContextVar("tenant", default=None)
_HANGS_AFTER = 200


def leaves_of(error):
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves_of(member)]
    return [error]


class Program:
    """One run of a plan."""

    def __init__(self, plan):
        self.plan = plan
        self.up = History(plan.up)
        self.down = History(plan.down)
        self.breaches = []
        self.raised = []
        """The errors that have reached the caller."""
        self.time_left = math.inf
        """Seconds that the caller's scope had left at its end."""
        self.runs = 0
        self._running = 0
        self._has_expired = False

    def expect(self, holds, law, evidence):
        if not holds:
            self.breaches.append((law, f"{evidence}: {self.plan}"))

    def judge(self, *, excused=(), was_killed=False):
        """Check the laws after `call`. A fault may have ended the call with an error of the ``excused`` types."""
        plan = self.plan
        self.expect(self.runs <= 1, Law.LIFETIME, f"the far side has run {self.runs} times")
        self.expect(was_killed or not self._running, Law.LIFETIME, "the far side still runs")
        foreign = [error for error in self.raised if not isinstance(error, (*plan.errors, *excused))]
        self.expect(not foreign, Law.OUTCOME, f"the caller got {foreign}")
        may_expire = plan.limit is Limit.EXPIRES or was_killed
        self.expect(may_expire or not self._has_expired, Law.OUTCOME, "the first limit has ended the call")
        was_cut = self._has_expired or any(isinstance(error, excused) for error in self.raised)
        missing = set(plan.errors) - {type(error) for error in self.raised}
        self.expect(was_cut or not missing, Law.OUTCOME, f"the caller did not get {missing}")
        # No answer confirms that the function of a reply has read its items.
        is_unconfirmed = plan.kind is Kind.REPLY and was_killed
        for law, evidence in self.up.breaches(is_complete=not (was_cut or is_unconfirmed)):
            self.breaches.append((law, f"upwards, {evidence}: {plan}"))
        for law, evidence in self.down.breaches(is_complete=not was_cut and plan.closes_after is None):
            self.breaches.append((law, f"downwards, {evidence}: {plan}"))

    # --------------------------------------------------------------------------------------------------- the caller

    async def call(self, opening):
        """Be the caller. The block of ``opening`` gets its end, and a function that waits for the result or None."""
        tenant.set(self.plan.key)
        await trio.sleep(self.plan.begins_after)
        scope = trio.move_on_after(self.plan.first_limit)
        try:
            async with trio.open_nursery() as nursery:
                with scope:
                    await self._call_within(scope, nursery, opening)
                if self.plan.limit is Limit.PUT_OFF:
                    nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            self.raised = leaves_of(group)
        self._has_expired = scope.cancelled_caught
        self.time_left = scope.deadline - trio.current_time()

    async def _call_within(self, scope, nursery, opening):
        if self.plan.limit is Limit.PUT_OFF:
            nursery.start_soon(_keep_putting_off, scope)
        if self.plan.limit is Limit.AROUND_START:
            await nursery.start(self._converse, scope, opening)
            scope.deadline = math.inf
        else:
            await self._converse(scope, opening)

    async def _converse(self, scope, opening, task_status=trio.TASK_STATUS_IGNORED):
        plan = self.plan
        with trio.move_on_after(_HANGS_AFTER) as watchdog:
            async with opening as (end, wait_result):
                task_status.started()
                watchdog.shield = plan.limit is Limit.SHIELDED
                if plan.limit is Limit.LIFTED:
                    scope.deadline = math.inf
                side = _Side(self, end, may_break=plan.closes_after is not None)
                await side.run(
                    self.up, self.down, sends_eof=plan.kind is not Kind.YIELDS, closes_after=plan.closes_after
                )
                if wait_result is not None:
                    self.expect(await wait_result() == plan.key, Law.OUTCOME, "the result is that of another call")
        self.expect(not watchdog.cancelled_caught, Law.LIFETIME, "the caller hangs")

    # ------------------------------------------------------------------------------------------------- the far side

    async def serve(self, end):
        """Be the far side."""
        plan = self.plan
        side = _Side(self, end, may_break=plan.closes_after is not None or plan.limit is Limit.EXPIRES)
        async with self.serving():
            await side.run(self.down, self.up, sends_eof=plan.far_side_sends_eof)
        return plan.key

    @asynccontextmanager
    async def serving(self):
        """Count the block as a run of the far side, and raise the errors of the plan after it."""
        self.check_context()
        self.runs += 1
        self._running += 1
        try:
            if self.plan.limit not in {Limit.NONE, Limit.EXPIRES}:
                await trio.sleep(1.5 * self.plan.first_limit)
            yield
            async with trio.open_nursery() as nursery:
                for kind in self.plan.errors:
                    nursery.start_soon(_fail, kind)
        finally:
            self._running -= 1

    def check_context(self):
        self.expect(tenant.get() == self.plan.key, Law.CONTEXT, f"a task runs for {tenant.get()}")


class _Side:
    """The tasks that share one end."""

    def __init__(self, program, end, *, may_break):
        self._program = program
        self._end = end
        self._may_break = may_break
        interface = trio.abc.ReceiveChannel if program.plan.kind is Kind.YIELDS else trio.abc.Channel
        program.expect(isinstance(end, interface), Law.INTERFACE, f"{end} is no {interface.__name__}")

    async def run(self, outgoing, incoming, *, sends_eof, closes_after=None):
        async with trio.open_nursery() as receivers:
            for receiver, received in zip(incoming.traffic.receivers, incoming.received, strict=True):
                receivers.start_soon(self._until_broken, self._receive, receiver, received)
            async with trio.open_nursery() as senders:
                for sender in range(len(outgoing.traffic.senders)):
                    senders.start_soon(self._until_broken, self._send, outgoing, sender)
                if closes_after is not None:
                    await trio.sleep(closes_after)
                    await self._end.aclose()
            if sends_eof:
                await self._until_broken(self._end.send_eof)

    async def _until_broken(self, function, *args):
        try:
            await function(*args)
        except trio.ClosedResourceError, trio.BrokenResourceError:
            if not self._may_break:
                raise
        self._program.check_context()

    async def _send(self, history, sender):
        for number, send in enumerate(history.traffic.senders[sender]):
            await trio.sleep(send.pause)
            with history.sending(sender, number) as item:
                await self._end.send(item)

    async def _receive(self, receiver, received):
        for patience in cycle(receiver.patiences):
            with trio.move_on_after(patience):
                try:
                    received.append(await self._end.receive())
                except trio.EndOfChannel:
                    return
            await trio.sleep(receiver.pause)


async def _keep_putting_off(scope):
    while True:
        await trio.sleep(0.7)
        scope.relative_deadline = 1


async def _fail(kind):
    raise kind("planned")
