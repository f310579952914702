"""The features that tests/integration/test_features_together.py crosses, and the program that offers them.

A recipe joins with one entry in `FEATURES`. Release 0.3 runs this file, too. There `Item` has euros, and here it has
cents, so that a roll changes the class of all stored values as well.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated

import pydantic

import swimring
from swimring import Reminder, Request, Service
from swimring.recipes import Cache, KeyValue, Locks, Message, Presence, Registry, Schedule, Sets, SortedSets, Topics

IS_TODAY = "RUNS_RELEASE" not in os.environ
assert hasattr(swimring, "upgrade") == IS_TODAY, "the process has imported another version of swimring"
KEYS = ("node", "client", "blocking", "http", "moved", "rolled")
"""The keys that the tests use. A schedule has a job for each."""


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()


class Named(pydantic.BaseModel):
    name: str
    password: Annotated[str, pydantic.AfterValidator(digest)]


def to_cents(fields):
    fields["cents"] = fields.pop("euros") * 100
    return fields


def to_euros(fields):
    fields["euros"] = fields.pop("cents") // 100
    return fields


if IS_TODAY:
    Item = swimring.upgrade(2, to_cents, down=to_euros)(pydantic.create_model("Item", __base__=Named, cents=int))
else:
    Item = pydantic.create_model("Item", __base__=Named, euros=int)

source = KeyValue("source", Item)
"""Where the cache and the jobs get their values."""


@dataclass
class Basket:
    items: list[Item] = field(default_factory=list)


class Shop(Service):
    """A service of one's own. `order` adds an item through a reminder."""

    def __init__(self, name, **durable):
        super().__init__(name)
        baskets = self.own_keys(Basket, **durable)

        @self.on("add", once=True)
        async def add(request: Request, item: Item) -> None:
            baskets.of(request).state.items.append(item)

        @self.on("order", once=True)
        async def order(request: Request, item: Item) -> None:
            await baskets.of(request).remind("deliver", id=item.name, data=item, after=0)
            await baskets.of(request).remind("deliver", id=f"{item.name} again", data=item, after=86_400)

        @baskets.on_reminder("deliver")
        async def deliver(request: Request, reminder: Reminder[Item]) -> None:
            baskets.of(request).state.items.append(reminder.data)

        @self.on("items", idempotent=True, shared=True)
        async def items(request: Request) -> list[Item]:
            return baskets.of(request).view.items


delivered = Shop("delivered", durable=True)
"""Where workflows put their items."""


@dataclass
class Shelf:
    title: str = ""


class Archive(Service):
    """A service of one's own with records, whose keys are found by an index."""

    def __init__(self, name, *, durable):
        super().__init__(name)
        self.shelves = shelves = self.own_keys(Shelf, durable=durable, find_by=["title"])
        records = shelves.records("items", Item)

        @self.on("add", once=True)
        async def add(request: Request, item: Item) -> None:
            shelves.of(request).state.title = f"of {request.key}"
            records.of(request).append(item)

        @self.on("items", idempotent=True, shared=True)
        async def items(request: Request) -> list[Item]:
            return [record.value for record in await records.of(request).page()]

    async def search(self, caller, key):
        found = await caller.find(self.shelves, {"title": f"of {key}"})
        return [await calling("items")(self, caller, one) for one in found.states]


def endpoint_of(service, command):
    (endpoint,) = (one for one in service.public_endpoints if one.cmd == command)
    return endpoint


def calling(command):
    """Return a function that calls a handler of a service of one's own."""

    async def call(service, caller, key, *arguments):
        return await caller.call(endpoint_of(service, command), key, *arguments)

    return call


def make_cache(name):
    async def load(node, key):
        return await source.get(node, f"{name} {key}")

    return Cache(name, Item, load=load, fresh_for=3_600)


def make_schedule(name, **durable):
    async def collect(run):
        async with source.watch(run.node, f"{name} {run.name}") as items:
            async for item in items:
                if item is not None:
                    await run.save(sorted({*(run.saved or ()), item.name}))

    jobs = Schedule(name, **durable)
    for key in KEYS:
        jobs.run(key, every=365 * 86_400)(collect)
    return jobs


def make_workflows(name, *, durable):
    flows = swimring.recipes.Workflows(name)
    added = flows.signal("added", Item, public=True)

    @flows.workflow("collect")
    async def collect(run: swimring.recipes.WorkflowRun, basket: str) -> None:
        while True:
            await run.call(endpoint_of(delivered, "add"), basket, await run.wait(added))

    return flows


async def start_and_signal(flows, caller, key, item):
    await calling("collect")(flows, caller, key, key)
    await calling("added")(flows, caller, key, item)


def through_source(method, command):
    """Return the two ways to put an item into `source`, and then to call the service."""

    async def put(service, caller, key, item):
        await source.put(caller, f"{service.name} {key}", item)
        await method(service, caller, key)

    def web_put(web, key, item):
        web.of(source).post("put", f"{web.service} {key}", value=item)
        web.post(command, key)

    return put, web_put


async def last_message(topics, caller, key):
    async with topics.subscribe(caller, f"{key}/news", last=1) as messages:
        message = await anext(messages)
    return message.payload if isinstance(message, Message) else message


@contextmanager
def hold_over_http(web, key, _item):
    ticket = web.post("ticket", key)
    web.first_event("acquire", key=key, ticket=ticket, limit=9)
    yield
    assert web.post("release", key, ticket=ticket)


@dataclass(frozen=True)
class Feature:
    """A service, and how a program and a page put an item under a key and read what the key has.

    Attributes:
        make: returns the service for a name, and perhaps ``durable=True``.
        put: takes the service, a caller, the key and an `Item`. If the feature `holds`, it returns a block.
        web_put: the same over HTTP: it takes a `Web`, the key and the JSON of the item. None if there is no route.
        get: takes the service, a caller and the key.
        web_get: the same over HTTP.
        shows: what a get returns: ``all`` items, the ``last`` one, their ``names``, or an entry for ``each``.
        holds: whether an item is there only while a block runs.
        lags: whether a put takes effect after it has returned.
        has_durable: whether the service takes ``durable=True``.
        has_memory: whether it works without that.
        is_new: whether release 0.3 lacks it.
    """

    make: Callable
    put: Callable
    web_put: Callable | None
    get: Callable
    web_get: Callable
    shows: str = "all"
    holds: bool = False
    lags: bool = False
    has_durable: bool = True
    has_memory: bool = True
    is_new: bool = False


def posting(command, item_as=None, **fields):
    """Return a request for the key, which has the item in the field ``item_as``."""
    return lambda web, key, item=None: web.post(command, key, **fields, **({item_as: item} if item_as else {}))


FEATURES = {
    "own": Feature(Shop, calling("add"), posting("add", "item"), calling("items"), posting("items")),
    "reminders": Feature(
        Shop, calling("order"), posting("order", "item"), calling("items"), posting("items"), lags=True
    ),
    "store": Feature(
        partial(KeyValue, kind=Item), KeyValue.put, posting("put", "value"), KeyValue.get, posting("get"), "last"
    ),
    "cache": Feature(
        make_cache, *through_source(Cache.invalidate, "invalidate"), Cache.get, posting("get"),
        "last", has_durable=False,
    ),
    "sets": Feature(
        partial(Sets, kind=str),
        lambda sets, caller, key, item: sets.add(caller, key, item.name),
        lambda web, key, item: web.post("add", key, members=[item["name"]]),
        Sets.members, posting("members"), "names",
    ),
    "scores": Feature(
        partial(SortedSets, kind=str),
        lambda scores, caller, key, item: scores.increment(caller, key, item.name),
        lambda web, key, item: web.post("increment", key, member=item["name"], by=1),
        SortedSets.range, posting("range"), "names",
    ),
    "topics": Feature(
        partial(Topics, kind=Item, keep=1),
        lambda topics, caller, key, item: topics.publish(caller, f"{key}/news", item),
        lambda web, key, item: web.post("send", topic=f"{key}/news", payload=item),
        last_message, lambda web, key: web.first_event("messages", filters=[f"{key}/news"], last=1), "last",
        lags=True,  # a subscription may begin before the newest message, which follows then
    ),
    "presence": Feature(
        partial(Presence, kind=Item),
        lambda room, caller, key, item: room.join(caller, key, item.name.upper(), item),
        lambda web, key, item: web.events("visit", place=key, name=item["name"].upper(), person=item),
        Presence.people, lambda web, key: web.post("people", place=key), holds=True, has_durable=False,
    ),
    "registry": Feature(
        Registry, lambda registry, caller, key, item: registry.announce(caller, key, f"{item.name}:1"), None,
        Registry.find, lambda web, key: web.post("find", name=key), "names", holds=True, has_durable=False,
    ),
    "locks": Feature(
        partial(Locks, lease=60), lambda locks, caller, key, _item: locks.hold(caller, key, limit=9), hold_over_http,
        Locks.holders, posting("holders"), "each", holds=True,
    ),
    "schedule": Feature(
        make_schedule, *through_source(Schedule.start, "start"), Schedule.status, posting("status"), "names", lags=True
    ),
    "records": Feature(
        Archive, calling("add"), posting("add", "item"), Archive.search, posting("items"), has_memory=False, is_new=True
    ),
    "workflows": Feature(
        make_workflows, start_and_signal,
        lambda web, key, item: (web.post("collect", key, basket=key), web.post("added", key, value=item)),
        lambda _flows, caller, key: calling("items")(delivered, caller, key),
        lambda web, key: web.of(delivered).post("items", key), lags=True, has_memory=False, is_new=True,
    ),
}  # fmt: skip

CASES = {
    f"{name}-{kind}": (feature, feature.make(f"{name}-{kind}", **options))
    for name, feature in FEATURES.items()
    for kind, options, applies in [
        ("memory", {}, feature.has_memory),
        ("durable", {"durable": True}, feature.has_durable),
    ]
    if applies and (IS_TODAY or not feature.is_new)
}
"""Each feature with its service, in memory and durable."""
services = [source, delivered, *(service for _, service in CASES.values())]
