"""The features that tests/integration/test_features_together.py crosses, and the program that offers them.

A recipe joins with one line in `FEATURES`: see `Feature`. The previous release runs this file, too. There `Item`
has euros, and here it has cents, so that a roll changes the class of all stored values as well.
"""

import hashlib
import inspect
import os
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Annotated

import pydantic

import swimring
from swimring import Reminder, Request, Service
from swimring.recipes import Cache, KeyValue, Locks, Presence, Registry, Schedule, Sets, SortedSets, Topics

IS_TODAY = "RUNS_RELEASE" not in os.environ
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

source = KeyValue("source", Item, replicas=1)
"""Where the cache and the jobs get their values."""


@dataclass
class Basket:
    items: list[Item] = field(default_factory=list)


class Shop(Service):
    """A service of one's own. `order` adds an item through a reminder."""

    def __init__(self, name, *, durable=False):
        super().__init__(name)
        baskets = self.own_keys(Basket, durable=durable)

        @self.on("add", once=True)
        async def add(request: Request, item: Item) -> None:
            baskets.of(request).state.items.append(item)

        @self.on("order", once=True)
        async def order(request: Request, item: Item) -> None:
            await baskets.of(request).remind("deliver", id=item.name, data=item, after=0)
            await baskets.of(request).remind("deliver", id=f"{item.name} again", data=item, after=86_400)

        @baskets.on_reminder("deliver", once=False)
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
        return [await caller.call(endpoint_of(self, "items"), one) for one in found.states]


def endpoint_of(service, command):
    (endpoint,) = (one for one in service.public_endpoints if one.cmd == command)
    return endpoint


def make_cache(name):
    async def load(node, key):
        return await source.get(node, f"{name} {key}")

    return Cache(name, Item, load=load, fresh_for=3_600)


def make_schedule(name, *, durable=False):
    async def collect(run):
        async with source.watch(run.node, f"{name} {run.name}") as items:
            async for item in items:
                if item is not None:
                    await run.save(sorted({*(run.saved or ()), item.name}))

    jobs = Schedule(name, durable=durable)
    for key in KEYS:
        jobs.run(key, every=365 * 86_400)(collect)
    return jobs


def make_workflows(name, *, durable):
    flows = swimring.recipes.Workflows(name)
    added = flows.signal("added", Item, public=True)

    @flows.workflow("collect")
    async def collect(run: swimring.recipes.WorkflowRun, most: int) -> None:
        for _ in range(most):
            await run.call(endpoint_of(delivered, "add"), run.id, await run.wait(added))

    @flows.on("items", idempotent=True, shared=True)
    async def items(request: Request) -> list[Item]:
        return await request.node.call(endpoint_of(delivered, "items"), request.key)

    return flows


@contextmanager
def by_ticket(web, key):
    """Hold a lock as a page does, with three requests."""
    ticket = web.post("ticket", key)
    web.first_event("acquire", key=key, ticket=ticket, limit=9)
    yield
    assert web.post("release", key, ticket=ticket)


class Feature:
    """A service, with the names of its operations that put an item under a key and that read what the key has.

    A program calls the method of that name, or else the handler; a page requests the route. `ways_to_call` finds their
    arguments from their signatures. A recipe that runs code of its user needs a function that makes it with such code.
    """

    def __init__(self, make, put, get, shows="all", *, routes=None, holds=False, lags=False, **options):
        """Describe a feature.

        Args:
            make: returns the service for a name. It gets ``kind`` and ``durable`` if it has such parameters. If
                ``durable`` has a default, the service is tested with and without it.
            put: the name of the operation that adds an item; several, with spaces, if it takes several calls.
            get: the name of the operation that reads. If it opens a stream, the first item counts.
            shows: what a get returns: ``all`` items, the ``last`` one, their ``names``, or an entry for ``each``.
            routes: ``put`` and ``get`` for a page, if they differ. The first may be None if there is no such route,
                or a function that takes a `Web` and the key.
            holds: whether an item is there only while a block runs.
            lags: whether a put takes effect after it has returned.
            options: further arguments. ``make`` and each operation get those for which they have a parameter.
        """
        self.put, self.get, self.shows, self.holds, self.lags, self.options = put, get, shows, holds, lags, options
        self.web_put, self.web_get = routes or (put, get)
        self.kind, self._make = str if shows == "names" else Item, make

    def make_services(self, name):
        """Return the service in memory, durable, or both."""
        takes = inspect.signature(self._make).parameters
        options = {one: value for one, value in {"kind": self.kind, **self.options}.items() if one in takes}
        made = []
        if "durable" not in takes:
            made.append(self._make(f"{name}-memory", **options))
        elif takes["durable"].default in (False, None):
            made.append(self._make(f"{name}-memory", **options, durable=False))
        if "durable" in takes:
            made.append(self._make(f"{name}-durable", **options, durable=True))
        return made


FEATURES = {
    "own": Feature(Shop, "add", "items"),
    "reminders": Feature(Shop, "order", "items", lags=True),
    "store": Feature(KeyValue, "put", "get", "last"),
    "cache": Feature(make_cache, "invalidate", "get", "last"),
    "sets": Feature(Sets, "add", "members", "names"),
    "scores": Feature(SortedSets, "increment", "range", "names"),
    # A subscription may begin before the newest message, which follows then.
    "topics": Feature(Topics, "publish", "subscribe", "last", routes=("send", "messages"), lags=True, keep=1, last=1),
    "presence": Feature(Presence, "join", "people", routes=("visit", "people"), holds=True),
    "registry": Feature(Registry, "announce", "find", "names", routes=(None, "find"), holds=True),
    "locks": Feature(Locks, "hold", "holders", "each", routes=(by_ticket, "holders"), holds=True, lease=60, limit=9),
    "schedule": Feature(make_schedule, "start", "status", "names", lags=True),
    "records": Feature(Archive, "add", "search", routes=("add", "items")),
    "workflows": Feature(make_workflows, "collect added", "items", lags=True, most=99),
}

CASES = {one.name: (feature, one) for name, feature in FEATURES.items() for one in feature.make_services(name)}
"""Each feature with its service, in memory and durable."""
services = [source, delivered, *(service for _, service in CASES.values())]
