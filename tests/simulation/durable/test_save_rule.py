"""The rule for saves: each kind of handler, with each kind of end, before each event that takes a key from its node.

A state is saved when its turn ends: when a handler or block returns or raises, and also when a handler is cancelled
after it has sent something. During a turn, only `checkpoint()` saves.
"""

import itertools
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
import trio

from swimring import CallError, Channel, Reminder, Reply, Request, Service
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.tiers import all_but_first

SENDING = ("generator", "follower", "channel", "reply_function")
SILENT = ("plain", "child_task", "long_poll", "upload")
WITHOUT_CALLER = ("cast", "reminder")
ENDS = ("returns", "raises", "is_left", "is_cancelled", "stays_open", "checkpoints")
IDLE = 3


class Case(NamedTuple):
    """One key. Its handler makes one change, sends one item if it can, and then meets its end."""

    service: str
    kind: str
    end: str
    target: str

    @property
    def key(self):
        return " ".join(self)

    @property
    def answers(self):
        return self.end in ("returns", "raises")

    @property
    def loses_caller(self):
        return self.end in ("is_left", "is_cancelled")

    @property
    def is_saved_by_rule(self):
        has_ended_block = self.service == "overlapping" or self.kind in ("follower", "reply_function")
        is_cancelled_stream = self.loses_caller and self.kind in SENDING
        return self.answers or self.end == "checkpoints" or has_ended_block or is_cancelled_stream


def all_cases():
    kinds = SENDING + SILENT + WITHOUT_CALLER
    cases = [
        *itertools.product(["turns"], kinds, ENDS, ["state", "records"]),
        *itertools.product(["overlapping"], ["plain", "channel", "reply_function"], ENDS, ["state"]),
    ]
    return [case for case in map(Case._make, cases) if not (case.kind in WITHOUT_CALLER and case.loses_caller)]


class Program:
    """A service with a handler of each kind."""

    def __init__(self, name):  # noqa: C901 - one function for each kind
        app = self.app = Service(name)
        keys = app.own_keys(int, durable=True, idle=IDLE, one_at_a_time=name == "turns")
        lines = keys.records("lines", str)
        self.changed = defaultdict(trio.Event)

        async def change(request):
            case = Case(*request.key.split())
            if self.changed[case].is_set():
                return  # a repetition at the next owner would hide a loss
            async with request.own.turn():  # within a turn, the block saves nothing
                if case.target == "state":
                    request.own.state += 1
                else:
                    lines.of(request).append("a line")
                if case.end == "checkpoints":
                    await request.own.checkpoint()
            self.changed[case].set()

        async def finish(request):
            case = Case(*request.key.split())
            if case.end == "raises":
                raise ValueError(case.kind)
            if case.end != "returns":
                await trio.sleep_forever()

        async def plain(request: Request) -> None:
            await change(request)
            await finish(request)

        async def child_task(request: Request) -> None:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(plain, request)

        async def long_poll(request: Request) -> None:
            await anext(request.own.changes())
            async with request.own.turn():
                await plain(request)

        async def upload(request: Request) -> None:
            await request.streams["data"].receive()
            await plain(request)

        async def generator(request: Request) -> AsyncIterator[int]:
            await change(request)
            yield 1
            await finish(request)

        async def follower(request: Request) -> AsyncIterator[int]:
            await anext(request.own.changes())
            await change(request)
            yield 1
            await finish(request)

        async def channel(channel: Channel[int, int]) -> None:
            await change(channel.request)
            await channel.send(1)
            await finish(channel.request)

        async def reply_function(request: Request) -> Reply[None]:
            async def talk(stream):
                await change(request)
                await stream.send(b"1")
                if Case(*request.key.split()).end == "is_left":  # that ends its input, and does not cancel it
                    assert [piece async for piece in stream] == []
                else:
                    await finish(request)

            return Reply(None, streams={"data": talk})

        async def reminder(request: Request) -> None:
            await request.own.remind("later", after=0)

        @keys.on_reminder("later", once=False)
        async def later(request: Request, _reminder: Reminder) -> None:
            if not self.changed[Case(*request.key.split())].is_set():
                await plain(request)

        @app.on("count", shared=True, idempotent=True)
        async def count(request: Request) -> int:
            return request.own.state if request.key.endswith("state") else len(await lines.of(request).page())

        functions = plain, child_task, long_poll, upload, generator, follower, channel, reply_function, reminder
        self.handlers = {function.__name__: app.on(function.__name__, once=False)(function) for function in functions}
        self.count = count

    async def call(self, node, case):
        """Play the caller's part. Return when it has its answer or has left."""
        if case.kind == "cast":
            await node.cast({"ns": case.service, "cmd": "plain", "key": case.key})
        elif case.kind == "reminder":
            await node.call(self.handlers["reminder"], case.key)
        else:
            try:
                await self._talk(node, case)
            except* CallError, ValueError:
                assert case.end != "returns"

    async def _talk(self, node, case):
        handler = self.handlers[case.kind]
        if case.kind == "upload":
            handler = handler.with_streams(data=None)
        with trio.CancelScope() as scope:
            async with node.open(handler, case.key) as call:
                items = (await call.result()).streams["data"] if case.kind == "reply_function" else call
                if case.kind in SENDING:
                    await items.receive()
                elif case.kind == "upload":
                    await call.streams["data"].send(b"1")
                await self.changed[case].wait()
                if case.end == "is_left":
                    return
                if case.end == "is_cancelled":
                    scope.cancel()
                if case.kind in SENDING:
                    assert [item async for item in items] == []
                else:
                    await call.result()


@pytest.mark.quick
@pytest.mark.parametrize("event", all_but_first(pytest.mark.slow, ["power cut", "drain", "unload", "pause"]))
async def test_each_kind_of_handler_saves_at_each_kind_of_end(cluster, seed, event):
    programs = {name: Program(name) for name in ("turns", "overlapping")}
    apps = [program.app for program in programs.values()]
    cases = all_cases()
    at_answer = {}

    async def count(case):
        with trio.fail_after(20):
            return await front.node.call(programs[case.service].count, case.key)

    async def play(case):
        await programs[case.service].call(front.node, case)
        if case.answers and case.kind not in WITHOUT_CALLER:
            at_answer[case] = await count(case)  # a shared handler sees only what is committed

    [owner] = await cluster.start(1, *apps, profile=QUICK, points=8)
    [front] = await cluster.start(1, Service("front"), profile=QUICK, points=8)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        with cluster.slow_storage(0.02, 0.04):
            for case in cases:
                nursery.start_soon(play, case)
            await trio.sleep(2)
        assert all(programs[case.service].changed[case].is_set() for case in cases)
        assert at_answer == {case: 1 for case in cases if case.answers and case.kind not in WITHOUT_CALLER}
        expected = {case: int(case.is_saved_by_rule) for case in cases}
        if event == "pause":
            owner.pause()
            await cluster.start(1, *apps, profile=QUICK, points=8, gradual=False)
            await trio.sleep(10)
            await front.node.at_once(200).for_each(cases, count)  # the other node takes the rows
            owner.resume()
            # A key without a row has no fence to take, so the first node may still hand off its unsaved change.
            expected = {case: 1 for case in cases if case.is_saved_by_rule}
        else:
            if event == "drain":  # it cancels the streams and hands off, unless a call without any exceeds the budget
                await owner.drain()
                expected |= {case: 1 for case in cases if case.loses_caller or case.kind in (*SENDING, "upload")}
                await cluster.start(1, *apps, profile=QUICK, points=8, gradual=False)
            elif event == "unload":
                await trio.sleep(IDLE + 1)
                expected |= {case: 1 for case in cases if case.loses_caller}
            await cluster.power_cut()
        await cluster.settled()
        found = {case: await count(case) for case in expected}
        nursery.cancel_scope.cancel()
    assert {case.key: found[case] for case in expected if found[case] != expected[case]} == {}
