"""Callers of a key/value store that often give up, and the check of their history."""

import itertools
import math
import random
from contextlib import suppress

import trio

from swimring import CallError
from swimring.testing import UNKNOWN, Model, check_linearizable, operation, record_operations


class NumberModel(Model):
    """A key of a `KeyValue` of numbers: ``get()``, ``put(value)``, ``add(by)`` and ``delete()``."""

    initial = 0
    """No value."""
    reads = frozenset({"get"})

    def step(self, state, operation, result):
        match operation.name, operation.arguments:
            case "put", (value,):
                return value
            case "add", (by,):
                after = expected = state + by
            case "delete", ():
                after, expected = 0, bool(state)
            case _:
                after, expected = state, state or None
        return after if result is UNKNOWN or result == expected else None


async def check_impatient_callers(store, nodes, *, seed, keys):
    """Let four callers use one key after the other. Half of the calls get only about the time that a write takes."""
    rng = random.Random(seed)
    numbers = itertools.count(1)

    async def call(name, key, patience=math.inf):
        arguments = [next(numbers)] if name in {"put", "add"} else []
        with trio.move_on_after(patience), suppress(CallError), operation(name, key, *arguments) as recorded:
            recorded.result = await getattr(store, name)(rng.choice(nodes), key, *arguments)
        return recorded

    async def work(key, usual):
        for name in rng.choices(["get", "get", "put", "add", "add", "delete"], k=5):
            await call(name, key, rng.choice([math.inf, rng.uniform(0, usual)]))
            await trio.sleep(rng.uniform(0, usual))

    with record_operations() as history:
        for key in map(str, range(keys)):
            usual = min([(await call("put", key)).latency for _ in range(2)])
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(work, key, 1.5 * usual)
            for name in "get", "add", "get":
                assert (await call(name, key)).ended < math.inf
    assert any(one.ended == math.inf and one.operation.name != "get" for one in history)
    check_linearizable(history, NumberModel)
