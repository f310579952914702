"""Kinds of state that a client uses during a deploy. Each change has a number, so a loss or a repetition shows."""

import itertools
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio_util

from swimring import CallError, Reminder, Request, Service
from swimring.recipes import Locked, Locks, Message, Topics, WorkflowRun, Workflows

CALL_TAKES = 0.6
"""Seconds of a slow call. The default budget is one."""
PATIENCE = 10


class Traffic:
    """Makes the calls of all workloads until `is_over`, and collects what breaks the law."""

    def __init__(self, dice):
        self.dice = dice
        self.is_over = False
        self.violations = []
        self.acknowledged = 0

    async def repeat(self, what, change, *, pause=1, times=None):
        """Call ``change`` with ever new numbers, without waiting for its answers. Return the acknowledged ones."""
        numbers = []

        async def attempt(number):
            try:
                with trio.fail_after(PATIENCE):
                    await change(number)
            except (CallError, trio.TooSlowError) as error:
                self.violations.append(f"{what}: change {number} failed with {error!r}")
            else:
                numbers.append(number)
                self.acknowledged += 1

        async with trio.open_nursery() as nursery:
            for number in itertools.islice(itertools.count(1), times):
                nursery.start_soon(attempt, number)
                await trio.sleep(self.dice.uniform(0, pause))
                if self.is_over:
                    break
        return numbers

    def compare(self, what, acknowledged, found):
        if lost := sorted(set(acknowledged) - set(found)):
            self.violations.append(f"{what}: lost {lost}")
        if doubled := sorted({number for number in found if found.count(number) > 1}):
            self.violations.append(f"{what}: doubled {doubled}")


class Arrivals:
    """The numbers that have arrived by another way than an answer."""

    def __init__(self):
        self.numbers = []
        self._changed = trio_util.RepeatedEvent()

    def add(self, *numbers):
        self.numbers += numbers
        self._changed.set()

    async def wait_for(self, numbers):
        with trio.move_on_after(30):
            while not set(numbers) <= set(self.numbers):
                await self._changed.wait()


class Lists:
    """A service whose states are lists of numbers."""

    keys = 2

    def __init__(self, traffic, options):
        self.traffic = traffic
        self.app = Service(type(self).__name__.lower())
        self.services = [self.app]
        self.states = self.app.own_keys(list[int], **{"replicas": 0} | options)

        @self.app.on("append", once=True)
        async def append(request: Request, number: int) -> None:
            request.own.state.append(number)

        @self.app.on("read", once=False)
        async def read(request: Request) -> list[int]:
            return request.own.state

        self.append, self.read = append, read
        self.declare(options)


class Keys(Lists):
    """Quick and slow calls that are never retried. Beside each key, one gets no call during the deploy."""

    keys = 6

    def declare(self, _options):
        @self.app.on("work", once=False)
        async def work(request: Request, number: int, seconds: float) -> None:
            await trio.sleep(seconds)
            request.own.state.append(number)
            await request.own.checkpoint()

        self.work = work

    async def use(self, mesh, key, times=None):
        def change(number):
            return mesh.call(self.work, key, number, self.traffic.dice.choice([0, CALL_TAKES]))

        if times is None:
            await mesh.call(self.append, f"idle {key}", 1)
        self.traffic.compare(key, await self.traffic.repeat(key, change, times=times), await mesh.call(self.read, key))
        if times is None:
            self.traffic.compare(f"idle {key}", [1], await mesh.call(self.read, f"idle {key}"))


class Rooms(Lists):
    """Lines that only the slow exit of a resource stores."""

    keys = 6

    def declare(self, _options):
        open_rooms = []

        @self.states.resource
        @asynccontextmanager
        async def room(request: Request):
            if request.key_text in open_rooms:
                self.traffic.violations.append(f"{request.key_text}: open twice")
            open_rooms.append(request.key_text)
            try:
                yield (lines := list(request.own.state))
                await trio.sleep(0.5)
                async with request.own.turn():
                    request.own.state = lines
            finally:
                open_rooms.remove(request.key_text)

        @self.app.on("say", shared=True)
        async def say(request: Request, number: int) -> list[int]:
            room.of(request).append(number)
            return room.of(request)

        self.say = say

    async def use(self, mesh, key, times=None):
        said = await self.traffic.repeat(key, lambda number: mesh.call(self.say, key, number), times=times)
        self.traffic.compare(key, said, await mesh.call(self.say, key, 0))


class Relays(Lists):
    """A short handler calls another key. If the deploy stalls that call, the handler outlasts its budget."""

    keys = 4

    def declare(self, _options):
        @self.app.on("relay")
        async def relay(request: Request, number: int) -> None:
            await trio.sleep(0.2)
            await request.node.call(self.append, f"behind {request.key_text}", number)

        self.relay = relay

    async def use(self, mesh, key):
        sent = await self.traffic.repeat(key, lambda number: mesh.call(self.relay, key, number))
        self.traffic.compare(key, sent, await mesh.call(self.read, f"behind {key}"))


class Reminders(Lists):
    """The last reminders are due after the last call, so their new owner has to find them."""

    def declare(self, _options):
        self.rung = defaultdict(Arrivals)

        @self.app.on("remind", once=True, cancellable=True)
        async def remind(request: Request, number: int) -> None:
            await request.own.remind("ring", id=str(number), data=number, after=3)

        @self.states.on_reminder("ring", once=True)
        async def ring(request: Request, reminder: Reminder[int]) -> None:
            await trio.sleep(0.1)
            request.own.state.append(reminder.data)
            self.rung[request.key_text].add(reminder.data)

        self.remind = remind

    async def use(self, mesh, key):
        due = await self.traffic.repeat(key, lambda number: mesh.call(self.remind, key, number), pause=3)
        await self.rung[key].wait_for(due)
        self.traffic.compare(f"{key} without a call", due, list(set(self.rung[key].numbers)))
        self.traffic.compare(key, due, await mesh.call(self.read, key))


class Followers(Lists):
    def declare(self, _options):
        @self.app.on("watch", idempotent=True, shared=True)
        async def watch(request: Request) -> AsyncIterator[list[int]]:
            async for state in request.own.changes():
                yield state or []

        self.watch = watch

    async def use(self, mesh, key):
        seen = Arrivals()

        async def follow():
            async with mesh.follow(self.watch, key) as states:
                async for state in states:
                    self.traffic.compare(f"{key} as followed", seen.numbers, state)
                    seen.add(*state[len(seen.numbers) :])

        async with trio_util.run_and_cancelling(follow):
            appended = await self.traffic.repeat(key, lambda number: mesh.call(self.append, key, number))
            await seen.wait_for(appended)
        self.traffic.compare(key, appended, seen.numbers)


class Runs(Lists):
    """Workflow runs with a step on each side of a sleep. They need a storage."""

    def declare(self, _options):
        flows = Workflows("flows")
        self.services.append(flows)

        @flows.workflow("twice")
        async def twice(run: WorkflowRun, target: str, number: int) -> None:
            await run.call(self.append, target, number)
            await run.sleep(1.5)
            await run.call(self.append, target, -number)

        self.twice = twice

    async def use(self, mesh, key):
        def start(number):
            return self.twice.start(mesh, f"{key} {number}", key, number)

        begun = await self.traffic.repeat(key, start, pause=3)
        for number in begun:
            await self.twice.result(mesh, f"{key} {number}")
        self.traffic.compare(key, begun + [-number for number in begun], await mesh.call(self.read, key))


class HeldLocks:
    keys = 2

    def __init__(self, traffic, options):
        self.traffic = traffic
        self.locks = Locks("locks", **{"replicas": 1} | options)
        self.services = [self.locks]

    async def use(self, mesh, key):
        async def compete(_number):
            try:
                async with self.locks.hold(mesh, key, wait=False):
                    self.traffic.violations.append(f"{key}: two holders")
            except Locked:
                return

        async with self.locks.hold(mesh, key):
            await self.traffic.repeat(key, compete, pause=2)


class Subscriptions:
    keys = 2

    def __init__(self, traffic, options):
        self.traffic = traffic
        self.topics = Topics("topics", int, **options)
        self.services = [self.topics]

    async def use(self, mesh, key):
        received = Arrivals()

        async def receive(messages):
            async for message in messages:
                if isinstance(message, Message):
                    received.add(message.payload)
                else:
                    self.traffic.violations.append(f"{key}: {message}")

        async with self.topics.subscribe(mesh, key) as messages, trio_util.run_and_cancelling(receive, messages):
            sent = await self.traffic.repeat(key, lambda number: self.topics.publish(mesh, key, number))
            await received.wait_for(sent)
        self.traffic.compare(key, sent, received.numbers)


WORKLOADS = (Keys, Rooms, Relays, Reminders, Followers, Runs, HeldLocks, Subscriptions)
