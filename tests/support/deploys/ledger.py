"""A program in two versions, and a ledger of what its callers were promised.

Each write appends a number that no other write has. So one read shows whether a write was lost or doubled, and whether
a deleted one has returned.
"""

import itertools
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from functools import cache, partial

import trio

from swimring import CallError, Reminder, Request, Service, upgrade
from swimring.errors import NodeClosed
from swimring.ownership.rebalancing.parcel_sender import PARCEL
from swimring.recipes import Cache, KeyValue, Sets
from swimring.ring import CIRCLE, HashRing
from swimring.ring.hashring import positions_of

ANSWERS_WITHIN = 60


@dataclass
class Page:
    entries: list[int] = field(default_factory=list)
    padding: bytes = b""


def to_filler(fields):
    fields["filler"] = fields.pop("padding")
    return fields


def to_padding(fields):
    fields["padding"] = fields.pop("filler")
    return fields


@upgrade(2, to_filler, down=to_padding)
@dataclass
class ChangedPage:
    entries: list[int] = field(default_factory=list)
    filler: bytes = b""
    author: str = "unknown"


class Pages(Service):
    """One version of the service. ``on_reminder`` gets the key of each reminder that runs."""

    def __init__(self, state_class, *, padding, on_reminder, name="pages", **options):
        super().__init__(name)
        pages = self.own_keys(state_class, **{"replicas": 0} | options)

        @self.on("append", once=True)
        async def append(request: Request, entry: int) -> list[int]:
            own = pages.of(request)
            own.state = state_class([*own.state.entries, entry], bytes(padding))
            return own.state.entries

        @self.on("read", idempotent=True)
        async def read(request: Request) -> list[int]:
            return pages.of(request).state.entries

        @self.on("erase", once=True)
        async def erase(request: Request) -> None:
            await pages.of(request).delete()

        @self.on("plan", once=True)
        async def plan(request: Request, after: float) -> None:
            await pages.of(request).remind("ring", after=after)

        @pages.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            on_reminder(request.key_text)

        @self.on("watch", idempotent=True, shared=True)
        async def watch(request: Request) -> AsyncIterator[list[int]]:
            async for page in pages.of(request).changes():
                yield [] if page is None else page.entries

        self.append, self.read, self.erase, self.plan, self.watch = append, read, erase, plan, watch


class Ledger:
    """Calls `Pages` and checks each answer. The caller makes one call at a time for each key."""

    def __init__(self, pages):
        self._pages = pages
        self._numbers = itertools.count()
        self._acknowledged = defaultdict(set)
        self._erased = defaultdict(set)
        self._followed = {}
        self.faults = set()

    async def append(self, node, key):
        entry = next(self._numbers)
        try:
            found = await node.within(ANSWERS_WITHIN).call(self._pages.append, key, entry)
        except CallError, NodeClosed:
            return  # a full node may refuse it, or the caller has left. The entry may be there or not
        self._acknowledged[key].add(entry)
        self._check(key, found)

    async def erase(self, node, key):
        try:
            await node.within(ANSWERS_WITHIN).call(self._pages.erase, key)
        except (CallError, NodeClosed) as error:
            if isinstance(error, NodeClosed) or error.maybe_executed:
                self._acknowledged[key].clear()
        else:
            self._erased[key] |= self._acknowledged.pop(key, set())

    async def follow(self, client, key):
        """Follow a key that is never erased, until cancelled."""
        self._followed[key] = []
        async with client.follow(self._pages.watch, key) as states:
            async for entries in states:
                if not set(entries).issuperset(self._followed[key]):
                    self.faults.add(f"the follower of {key} got an older state")
                self._followed[key] = entries

    async def audit(self, node, key):
        """Check a key after the last write."""
        found = await node.within(ANSWERS_WITHIN).call(self._pages.read, key)
        self._check(key, found)
        if key in self._followed:
            await trio.sleep(5)  # a follower calls again with back-off
            if not self._acknowledged[key].issubset(self._followed[key]):
                self.faults.add(f"the follower of {key} lacks the last write")

    def note_same(self, keys, *, model):
        """Record that the caller has stored the state of ``model`` for these keys."""
        for key in keys:
            self._acknowledged[key] = set(self._acknowledged[model])

    def count_acknowledged(self):
        return sum(map(len, self._acknowledged.values()))

    def _check(self, key, found):
        if not self._acknowledged[key].issubset(found):
            self.faults.add(f"{key} has lost a write")
        if not self._erased[key].isdisjoint(found):
            self.faults.add(f"{key} has an erased write again")
        if len(set(found)) < len(found):
            self.faults.add(f"{key} has a write twice")


@cache
def _keys_between(seed, start, end, count):
    """Return so many keys that lie in a range of the ring."""
    ring = HashRing.build({"any": 1}, seed=seed)
    keys = []
    numbers = itertools.count()
    while len(keys) < count:
        tried = [b"neighbour %d" % number for number in itertools.islice(numbers, 10_000)]
        keys += [key for key, at in zip(tried, positions_of(ring, tried), strict=True) if start <= at < end]
    return [key.decode() for key in keys[:count]]


class RestingPages:
    """So many small closed keys that they fill parcels. They are put straight into the stores, and few get a call.

    The copies in a parcel have the same keepers. Five nodes with two replicas would need 40,000 keys to fill one. So
    besides ``count`` keys all around the ring, there are *neighbours*, which lie as densely as a million keys do.
    """

    NEIGHBOURS = PARCEL + 100
    NEIGHBOURS_RANGE = CIRCLE // 1_000
    COST = 450
    """About the bytes that each counts."""

    def __init__(self, count, *, replicas):
        self.service = Pages(Page, padding=0, on_reminder=None, name="notes", replicas=replicas, idle=1)
        self.ledger = Ledger(self.service)
        self._keys = [f"note {number}" for number in range(count)]
        self.busy = self._keys[:8]
        self._sample = self._keys[:40]

    async def fill(self, nodes):
        """Give all keys the state of one that is written; return the name of the neighbours' owner."""
        ring = nodes[0].ring("notes")
        start, _ = max(itertools.pairwise(ring.bounds), key=lambda points: points[1] - points[0])
        neighbours = _keys_between(ring.seed, start, start + self.NEIGHBOURS_RANGE, self.NEIGHBOURS)
        self._keys += neighbours
        self.busy += neighbours[:4]
        self._sample += neighbours[:20]
        await self.ledger.append(nodes[0], "model")
        self.ledger.note_same(self._keys, model="model")
        stores = {node.name: node.ownership.store for node in nodes}
        model = stores[ring.lookup("model")].get(("notes", b"model"))
        for key in self._keys:
            for name in ring.owners(key, model.replicas + 1):
                stores[name].put(replace(model, state_key=("notes", key.encode()), answers=b"", position=None))
        return ring.lookup(neighbours[0])

    async def audit(self, nodes):
        """Return the faults. To read all keys would take too long, so most are only looked for."""
        await nodes[0].at_once(64).for_each(self._sample, partial(self.ledger.audit, nodes[0]))
        held = {key.decode() for node in nodes for (_, key), _, _ in node.ownership.store.scan("notes")}
        lost = set(self._keys) - set(self.busy) - held
        return self.ledger.faults | ({f"{len(lost)} resting keys are lost"} if lost else set())


async def shout(key: str) -> str:
    return key.upper()


class Recipes:
    """Two recipes whose states have to last, and one that rebuilds them."""

    KEYS = ("a", "b", "c", "d")

    def __init__(self, *, replicas):
        self._values = KeyValue("values", str, replicas=replicas)
        self._sets = Sets("sets", str, replicas=replicas)
        self._cache = Cache("cache", str, load=shout, fresh_for=3600)
        self.services = [self._values, self._sets, self._cache]

    async def fill(self, node):
        for key in self.KEYS:
            await self._values.put(node, key, key)
            await self._sets.add(node, key, key)
            await self._cache.get(node, key)

    async def audit(self, node):
        """Return the faults."""
        faults = set()
        for key in self.KEYS:
            value = await self._values.get(node, key)
            is_member = await self._sets.contains(node, key, key)
            if (value, is_member, await self._cache.get(node, key)) != (key, True, key.upper()):
                faults.add(f"a recipe has lost {key}")
        return faults
