"""A value that is accepted comes back as it went: after a call, a move, a rollback and a restart."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Generic, TypeVar

import pytest
import trio

from swimring import Request, Serializer, Service
from swimring.codec import compile_validator, decode, encode
from swimring.recipes import KeyValue
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.values.drawn_types import described, draw_class, draw_type

T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    content: T | None = None


def test_drawn_values_come_back_from_their_bytes(seed):
    rng = random.Random(seed)
    for _ in range(15):
        stored, sent = draw_class(rng), draw_type(rng, hidden=False)
        values, arguments = Serializer(stored.hint), compile_validator(sent.hint)
        for _ in range(4):
            value = stored.value(rng)
            assert described(values.load(values.dump(value))) == described(value)
            value = sent.value(rng)
            back = arguments.load(decode(encode(arguments.dump(value))))
            assert described(back, zones=False) == described(value, zones=False)


class Subject:
    """A service whose state, results, items and error have one drawn type, and whose argument has another."""

    def __init__(self, name, rng):
        self.stored, self.sent = draw_class(rng, 2), draw_type(rng, 2, hidden=False)
        kind = self.stored.hint
        self.store = KeyValue(f"{name}-store", kind, replicas=1)
        self.error = type("Refused", (Exception,), {"__annotations__": {"about": kind}})
        self.app = app = Service(name, errors=[dataclass(self.error)])
        boxes = app.own_keys(Box[kind], replicas=1)

        def on(name, function, annotations, **options):
            function.__annotations__ = annotations
            return app.on(name, **options)(function)

        async def echo(request: Request, value):
            return value

        async def write(request: Request, number, fail):
            box = boxes.of(request).state
            box.content = self.value(number)
            if fail:
                raise self.error(box.content)

        async def read(request: Request):
            return boxes.of(request).state.content

        async def items(request: Request):
            yield boxes.of(request).state.content

        self.echo = on("echo", echo, {"value": self.sent.hint, "return": self.sent.hint})
        self.write = on("write", write, {"number": int, "fail": bool}, once=True)
        self.read = on("read", read, {"return": kind}, idempotent=True)
        self.items = on("items", items, {"return": AsyncIterator[kind]})

    def value(self, number):
        return self.stored.value(random.Random(number))


async def hold_the_law(seed):
    subjects = [Subject(f"s{number}", random.Random(f"{seed} {number}")) for number in range(3)]
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(3, *(service for one in subjects for service in (one.app, one.store)))
        caller = (await cluster.start(1))[0].node
        await cluster.settled()

        async def check(when):
            for one in subjects:
                expected = described(one.value(seed))
                assert described(await caller.call(one.read, "k")) == expected, when
                assert described(await one.store.get(caller, "k")) == expected, when
                async with caller.open(one.items, "k") as items:
                    assert [described(item) async for item in items] == [expected], when

        for one in subjects:
            sent = one.sent.value(random.Random(seed))
            assert described(await caller.call(one.echo, "k", sent), zones=False) == described(sent, zones=False)
            await caller.call(one.write, "k", seed, fail=False)
            await one.store.put(caller, "k", one.value(seed))
        await check("after a call")

        for one in subjects:
            with pytest.raises(one.error) as caught:
                await caller.call(one.write, "k", seed + 1, fail=True)
            assert described(caught.value.about) == described(one.value(seed + 1))
        await check("after a rollback")

        for node in nodes:
            await node.drain()
            await check("after a move")
            await node.restart()
            await cluster.settled()

        victim = cluster.owner_of("k", subjects[0].app)
        await trio.sleep(10)  # the copies are complete again
        victim.crash()
        await victim.restart()
        await cluster.settled()
        await check("after a restart")


@pytest.mark.costly
def test_drawn_values_come_back_after_a_call_a_rollback_a_move_and_a_restart(seed):
    run_simulation(hold_the_law, seed, seed=seed)
