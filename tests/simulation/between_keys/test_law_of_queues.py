"""The law of queues: under any faults, each acknowledged record is consumed in order, and its effects count once.

The seed draws the faults, and what each run of the handler does: it fails, waits, or raises `Later`, before or after
its call with ``once=True`` and inside or behind its ``finish()``. Appends and deletions go on meanwhile, and each
key has a second queue and a timer. Under orderly faults, no record that its consumer has finished comes again.
"""

import random
from collections import Counter, defaultdict

import pytest
import trio

from swimring import Later, Request
from tests.support.state.queues import Queue

KEYS = ["a", "b"]
FAULTS = ["crash", "drain", "pause", "partition", "storage", "failing storage"]
ORDERLY = ["drain", "join", "replace", "weight"]


class Unlucky(Exception):
    pass


class Judge:
    """The handler of the consumer, which checks each of its runs against the earlier ones."""

    def __init__(self, seed, mode):
        self.rng, self.mode = random.Random(seed), mode
        self.is_calm = False
        self.begun = defaultdict(dict)
        """By key, the value of each record that the handler has got, by its id and in the order of their arrival."""
        self.left = set()
        """The records for which a handler has reached the end of its ``finish()``, or has returned."""
        self.finished, self.repeated, self.doomed = set(), [], set()
        self.failures, self.call_ids, self.broken = Counter(), {}, []

    def check(self, key, record, first):
        name = key, record.id
        if name in self.finished:
            self.repeated.append(name)
        for earlier in self.begun[key]:
            if earlier < first and (key, earlier) not in self.left | self.doomed:
                self.broken.append(f"{name} has begun before the end of {earlier}")
        if self.call_ids.setdefault(record.call_id, name) != name:
            self.broken.append(f"{name} has the call_id of another record")
        if record.attempt > self.failures[name] + 1:
            self.broken.append(f"{name} has the failures of another record")

    async def stumble(self):
        if self.is_calm:
            return
        await trio.sleep(self.rng.choice([0, 0, 0, 0.01, 0.01, 0.2, self.rng.uniform(0, 2)]))
        if (luck := self.rng.random()) < 0.06:
            raise Unlucky if luck < 0.04 else Later(after=self.rng.uniform(0, 2))

    async def __call__(self, queue, request, due):
        key, records = request.key, [due] if self.mode == "single" else due
        for record in records:
            self.check(key, record, records[0].id)
        self.begun[key] |= {record.id: record.value for record in records}
        names = [(key, record.id) for record in records]
        try:
            await self.work(queue, request, due, records)
        except Exception:
            self.failures.update(names)
            raise
        self.left.update(names)
        self.finished.update(names)

    async def work(self, queue, request, due, records):
        key, values = request.key, [record.value for record in records]
        await self.stumble()
        if self.mode == "named batch":
            for record in records:
                await request.node.repeated_as(record.call_id).call(queue.count, f"called {key}", [record.value])
        else:
            await request.node.call(queue.count, f"called {key}", values)
        await self.stumble()
        if key == "b":  # it only returns, so that its records share their commits
            return
        async with due.finish():
            request.own.state.extend(values)
            await request.own.send(queue.count, f"sent {key}", values)
            await self.stumble()
            self.left.update((key, record.id) for record in records)
        self.finished.update((key, record.id) for record in records)
        await self.stumble()


class Neighbours:
    """A second queue and a timer in the same keys. The consumer makes no call, so its cursor rides on other commits."""

    def __init__(self, queue, seed):
        rng, keys = random.Random(seed), queue.keys
        notes = keys.records("notes", int, keep=rng.choice([None, 0, 1000]))
        self.acknowledged, self.finished, self.ticks = set(), defaultdict(list), Counter()

        @queue.app.on("note", once=True, pure=rng.random() < 0.5)
        async def note(request: Request, value: int) -> None:
            notes.of(request).append(value)
            await keys.of(request).remind("timer", after=0.1)

        @notes.consume()
        async def take_note(request, record):
            await trio.sleep(rng.choice([0, 0, 0.01, 0.3, 3]) if record.value % 2 else 0)
            self.finished[request.key].append((record.id, record.value))

        @keys.on_reminder("timer", once=rng.random() < 0.5)
        async def timer(request, reminder):
            notes.of(request).append(-1)  # unwritten, while both consumers move their cursors
            await trio.sleep(rng.choice([0, 0.2, 1.5, 4]))
            self.ticks[request.key] += 1

        self.note = note

    def check(self, *, is_orderly):
        assert self.acknowledged <= {value for finished in self.finished.values() for _, value in finished}
        for key, finished in self.finished.items():
            ids = [number for number, _ in (finished if is_orderly else dict.fromkeys(finished))]
            assert ids == [*range(1, len(ids) + 1)]
            assert self.ticks[key]


@pytest.mark.three_cases
async def test_each_record_is_consumed_in_order_and_counts_once(cluster, seed, in_a_sweep):
    faults = ORDERLY if seed % 3 == 1 else FAULTS
    mode = ["single", "batch", "single", "named batch"][seed % 4]
    judge, rng = Judge(seed, mode), random.Random(seed)
    queue = Queue(judge, retry=[0.1, 1], batch=mode != "single", keep=rng.choice([None, 0, 1000]))
    neighbours = Neighbours(queue, seed)
    await queue.start(cluster, 3)
    acknowledged = defaultdict(set)

    async def append_or_delete(node, number):
        key = rng.choice(KEYS)
        await node.call(neighbours.note, key, number)
        neighbours.acknowledged.add(number)
        # A batch that loses a record would make another call, which is refused unless each record names its own.
        if mode != "batch" and rng.random() < 0.2:
            doomed = max(judge.begun[key], default=0) + rng.randrange(3)
            judge.doomed.add((key, doomed))
            await queue.run(node, lambda _, jobs: jobs.delete(doomed), key)
        else:
            values = [number * 10 + offset for offset in range(rng.choice([1, 1, 4]))]
            await node.call(queue.add, key, values)
            acknowledged[key].update(values)

    async with cluster.load(append_or_delete, rate=1.5):
        await cluster.random_faults(30 if in_a_sweep else 15, kinds=faults)
    judge.is_calm = True
    await trio.sleep(4)  # the last `Later` is over, whose consumer would count as paused
    await cluster.settled(consumers=True, sent_calls=True)

    node = cluster.awake[0].node
    assert judge.broken == []
    assert judge.repeated == [] or faults is not ORDERLY
    neighbours.check(is_orderly=faults is ORDERLY)
    assert len(judge.call_ids) == sum(map(len, judge.begun.values())) > 0
    for key in KEYS:
        begun = judge.begun[key]
        assert [*begun] == sorted(begun)
        doomed = {number for of, number in judge.doomed if of == key}
        last_id = await node.call(queue.last_id, key)
        assert {*range(1, last_id + 1)} - doomed <= begun.keys()
        assert len(acknowledged[key] - {*begun.values()}) <= len(doomed - begun.keys())
        spared = [value for number, value in begun.items() if number not in doomed]
        for place in [f"called {key}", *([key, f"sent {key}"] if key == "a" else [])]:
            counted = await node.call(queue.state, place)
            assert counted == [value for value in begun.values() if value in counted]
            assert {*spared} <= {*counted}
