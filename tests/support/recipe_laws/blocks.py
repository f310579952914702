"""The blocks of the recipes, and the iterators that they give."""

from collections.abc import Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

import trio


class Feed(NamedTuple):
    """A block whose iterator shows the numbers from 1 on that are written."""

    service: str
    open: Callable
    write: Callable
    number_of: Callable
    is_complete: bool = False
    """Whether each number has to arrive, or only the last."""

    async def works(self, world, items):
        number = world.effects["written"] = world.effects["written"] + 1
        await self.write(world, number)
        with trio.fail_after(5):
            while self.number_of(await anext(items)) != number:
                pass
        return True


class Block(NamedTuple):
    """A block without an iterator."""

    service: str
    open: Callable
    works: Callable
    """Returns whether the open block still does its job."""


@asynccontextmanager
async def prepared(world, name):
    """Create what the block with this name watches."""
    if name == "Workflows.watch":
        await world.flow.start(world.other, "k")
    if name == "Presence.watch":
        async with world.room.join(world.other, "k", "ada", 0) as world.ada:
            yield
    else:
        yield


async def check(world):
    world.effects["check"] += 1


async def is_checked_and_listed(world, _value):
    world.effects.clear()
    await trio.sleep(6)
    return world.effects["check"] and await world.registry.find(world.other, "k")


def subscription(**options):
    return Feed(
        "news",
        lambda world, caller: world.news.subscribe(caller, "k", **options),
        lambda world, number: world.news.publish(world.other, "k", number),
        lambda message: message.payload,
        is_complete=True,
    )


FEEDS = {
    "Topics.subscribe": subscription(),
    "Topics.subscribe, with last": subscription(last=9),
    "KeyValue.watch": Feed(
        "kv",
        lambda world, caller: world.kv.watch(caller, "k"),
        lambda world, number: world.kv.put(world.other, "k", number),
        lambda value: value,
    ),
    "KeyValue.watch_prefix": Feed(
        "kv",
        lambda world, caller: world.kv.watch_prefix(caller, "k"),
        lambda world, number: world.kv.put(world.other, "k", number),
        lambda values: values.get("k"),
    ),
    "Presence.watch": Feed(
        "room",
        lambda world, caller: world.room.watch(caller, "k"),
        lambda world, number: world.ada.update(number),
        lambda change: change.present.get("ada"),
    ),
    "Workflows.watch": Feed(
        "flows",
        lambda world, caller: world.flows.watch(caller, "k"),
        lambda world, number: world.go.send(world.other, "k", number),
        lambda info: max(0, info.finished_steps - 1),
    ),
}

BLOCKS = FEEDS | {
    "Locks.hold": Block(
        "locks",
        lambda world, caller: world.locks.hold(caller, "k"),
        lambda world, _lock: world.locks.holder(world.other, "k"),
    ),
    "Presence.join": Block(
        "room",
        lambda world, caller: world.room.join(caller, "k", "ada", 1),
        lambda world, _ada: world.room.people(world.other, "k"),
    ),
    "Registry.announce": Block(
        "registry",
        lambda world, caller: world.registry.announce(caller, "k", "a:1", check=partial(check, world)),
        is_checked_and_listed,
    ),
}
