"""While gossip holds all members alive, a cluster with broken links serves every key.

Each seed draws 3 to 7 nodes, a secret or none, and broken links that leave each pair a common neighbour. The kind of
fault and one event follow from its number, so 30 seeds have each pair of them. All nodes write to durable and to
replicated keys, take a lock, publish, and read a stream. The laws:

    late       each operation ends within ANSWER_WITHIN; within STEADY_WITHIN if nothing has changed for SETTLES_IN
    failed     no write fails; no lock or stream fails unless something has changed within SETTLES_IN
    ledger     each acknowledged write and message is there once, and no other is there twice
    lock       a lock has one holder
    drain      a drain ends within DRAIN_WITHIN, a join within ANSWER_WITHIN
    death      no running node is declared dead, and a crashed one is within DEAD_WITHIN
    left over  HEALS_IN after the links have healed, no call is relayed; 10 s after the last stream, all tunnels end
"""

import itertools
import math
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.recipes import LockLost, Locks, Topics
from swimring.swim import MemberFailed
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.broken_links import Firewall

pytestmark = pytest.mark.slow

ANSWER_WITHIN = 25
STEADY_WITHIN = 5
SETTLES_IN = 20
DRAIN_WITHIN = 5
DEAD_WITHIN = 30
HEALS_IN = 20
KINDS = ["one way", "tcp dropped", "tcp rejected", "black hole", "flapping", "both ways"]
EVENTS = ["crash", "drain", "drain of an end", "join", "none"]
KEYS = [f"k{number}" for number in range(8)]
PIECES = [bytes([number]) * 60_000 for number in range(12)]


def is_bridged(names, broken):
    """Return whether each pair has a link or a common neighbour."""

    def works(a, b):
        return a != b and frozenset((a, b)) not in broken

    pairs = itertools.combinations(names, 2)
    return all(works(a, b) or any(works(a, c) and works(b, c) for c in names) for a, b in pairs)


def spare_nodes(names, broken):
    return [name for name in names if is_bridged([other for other in names if other != name], broken)]


def draw_links(rng, names, *, needs_spare):
    broken = set()
    pairs = [frozenset(pair) for pair in itertools.combinations(names, 2)]
    for pair in rng.sample(pairs, rng.randint(1, len(names))):
        more = broken | {pair}
        if is_bridged(names, more) and (spare_nodes(names, more) or not needs_spare):
            broken = more
    return broken


class Ledger:
    """A service whose keys list the tokens that were added."""

    def __init__(self, name, **options):
        self.app = Service(name)
        self.acknowledged = set()
        lists = self.app.own_keys(list[str], **{"replicas": 0} | options)

        @self.app.on("add", once=True)
        async def add(request: Request, token: str) -> None:
            own = lists.of(request)
            own.state = [*own.state, token]

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> list[str]:
            return lists.of(request).state

        self.add = add
        self.read = read


class Workload:
    """The operations of all nodes, and the count of each law that they have seen broken."""

    def __init__(self, seed, cluster):
        self.broken = Counter()
        self.go = trio.Event()
        self.stop = trio.Event()
        self.subscribed = trio.CancelScope()
        self.deaths = []
        self._seed = seed
        self._cluster = cluster
        self._changes = []
        self._tokens = (f"t{number}" for number in itertools.count())
        self._ledgers = [Ledger("durable", durable=True), Ledger("memory", replicas=1)]
        self._locks = Locks("locks", replicas=1)
        self._holders = set()
        self._news = Topics("news", str)
        self._published = set()
        self._heard = Counter()
        files = Service("files")

        @files.on("pieces")
        async def pieces(request: Request) -> AsyncIterator[bytes]:
            for piece in PIECES:
                yield piece

        self._pieces = pieces
        self.services = [*(ledger.app for ledger in self._ledgers), self._locks, self._news, files]

    def note_change(self):
        self._changes.append(trio.current_time())

    async def run_beside(self, node):
        await self.go.wait()
        async with trio.open_nursery() as nursery, node.events() as events:
            for operation, pause in ((self.write, 1.5), (self.lock, 8), (self.publish, 5), (self.stream, 20)):
                nursery.start_soon(self._repeat, node, operation, pause)
            async for event in events:
                if isinstance(event, MemberFailed):
                    self.deaths.append((event.member.name, trio.current_time()))

    async def listen(self, node, task_status):
        async with self._news.subscribe(node, "#") as messages:
            task_status.started()
            with self.subscribed:
                async for message in messages:
                    self._heard[message.payload] += 1

    async def write(self, node, rng):
        ledger = rng.choice(self._ledgers)
        entry = rng.choice(KEYS), next(self._tokens)
        await node.call(ledger.add, *entry)
        ledger.acknowledged.add(entry)

    async def lock(self, node, _rng):
        async with self._locks.hold(node, "the lock"):
            self.broken["lock"] += any(running.name in self._holders for running in self._cluster.running)
            self._holders.add(node.name)
            try:
                await trio.sleep(0.05)
            finally:
                self._holders.discard(node.name)

    async def publish(self, node, rng):
        token = next(self._tokens)
        await self._news.publish(node, rng.choice(KEYS), token)
        self._published.add(token)

    async def stream(self, node, rng):
        async with node.open(self._pieces, rng.choice(KEYS)) as items:
            self.broken["stream"] += [piece async for piece in items] != PIECES

    async def _repeat(self, node, operation, pause):
        name = operation.__name__
        rng = random.Random(f"{self._seed} {node.name} {name}")
        while not self.stop.is_set():
            began = trio.current_time()
            # A lock whose release was lost stays taken for its lease, so its waiters get twice the time.
            with trio.move_on_after(2 * ANSWER_WITHIN if name == "lock" else ANSWER_WITHIN) as limit:
                try:
                    await operation(node, rng)
                except (CallError, LockLost) as error:
                    must_succeed = name in {"write", "publish"} or self._is_steady_since(began)
                    self.broken[f"failed: {name}, {type(error).__name__}"] += must_succeed and node.ready
            must_be_quick = name != "lock" and self._is_steady_since(began)
            is_slow = trio.current_time() - began > STEADY_WITHIN
            self.broken[f"late: {name}"] += limit.cancelled_caught or (must_be_quick and is_slow)
            await trio.sleep(rng.uniform(0, 2 * pause))

    def _is_steady_since(self, began):
        return all(change < began - SETTLES_IN for change in self._changes)

    async def audit(self, node):
        for ledger in self._ledgers:
            found = Counter([(key, token) for key in KEYS for token in await node.call(ledger.read, key)])
            self._compare(ledger.app.name, ledger.acknowledged, found)
        self._compare("news", self._published, self._heard)

    def _compare(self, name, acknowledged, found):
        assert acknowledged
        self.broken[f"ledger: lost in {name}"] += len(acknowledged - found.keys())
        self.broken[f"ledger: twice in {name}"] += sum(times > 1 for times in found.values())


async def break_links(cluster, links, kind, rng, workload):
    while True:
        with ExitStack() as faults:
            for a, b in links:
                if kind in {"both ways", "one way", "flapping"}:
                    faults.enter_context(cluster.break_link(a, b, one_way=kind == "one way"))
                else:
                    faults.enter_context(cluster.inject(Firewall(kind, a.name, b.name)))
            workload.note_change()
            await trio.sleep(rng.choice([2, 8, 20, 40]) if kind == "flapping" else math.inf)
        await trio.sleep(rng.choice([1, 5, 15]))


def calls_of(node):
    return node.node.statistics().calls


def choose_victim(spare, ends, event):
    """Return the spare node whose end matters most: a dialler, or a relay."""
    if event == "drain of an end":
        return max(spare, key=lambda node: (calls_of(node).relayed, node.name in ends))
    return max(spare, key=lambda node: (calls_of(node).relaying, node.name not in ends))


async def broken_laws(seed):
    rng = random.Random(seed)
    kind = KINDS[seed % len(KINDS)]
    event = EVENTS[seed % len(EVENTS)]
    size = rng.randint(3, 7)
    secret = b"s" * 32 if rng.random() < 0.5 else None
    encrypt = "auto" if secret and seed >= 20 else "off"  # runs with TLS do not repeat exactly
    is_warm = rng.random() >= 0.3  # the links break under open connections
    crashed = {}
    async with open_sim_cluster(secret=secret) as cluster, trio.open_nursery() as background:
        workload = Workload(seed, cluster)
        broken = workload.broken

        async def start(count):
            return await cluster.start(count, *workload.services, beside=workload.run_beside, encrypt=encrypt)

        nodes = {node.name: node for node in await start(size)}
        await cluster.settled()
        pairs = draw_links(rng, list(nodes), needs_spare=event != "none")
        spare_names = spare_nodes(list(nodes), pairs)
        ends = {name for pair in pairs for name in pair}
        reader = nodes[min(ends, key=lambda name: (name in spare_names, name))]
        spare = [nodes[name] for name in spare_names if name != reader.name]
        links = [[nodes[name] for name in rng.sample(pair, 2)] for pair in sorted(map(sorted, pairs))]
        await background.start(workload.listen, reader.node)
        await trio.sleep(5)
        if is_warm:
            workload.go.set()
            await trio.sleep(5)

        async with trio.open_nursery() as breaking:
            breaking.start_soon(break_links, cluster, links, kind, rng, workload)
            await trio.sleep(0.01)
            workload.go.set()
            await trio.sleep(35)
            if event == "join":
                workload.note_change()
                with trio.fail_after(ANSWER_WITHIN):
                    await start(1)
            elif event == "crash" and spare:
                workload.note_change()
                victim = choose_victim(spare, ends, event)
                crashed[victim.name] = trio.current_time()
                victim.crash()
            elif event != "none" and spare:
                workload.note_change()
                with trio.fail_after(ANSWER_WITHIN if kind == "flapping" else DRAIN_WITHIN):
                    await choose_victim(spare, ends, event).drain()
            await trio.sleep(35)
            breaking.cancel_scope.cancel()

        workload.note_change()
        await trio.sleep(5)
        workload.stop.set()
        await trio.sleep(HEALS_IN - 5)
        broken["left over: relayed calls"] += sum(calls_of(node).relayed for node in cluster.running)
        await workload.audit(reader.node)
        broken["death: false"] += sum(name not in crashed for name, _ in workload.deaths)
        for victim_name, crashed_at in crashed.items():
            known_at = min((at for name, at in workload.deaths if name == victim_name), default=math.inf)
            broken["death: late"] += known_at > crashed_at + DEAD_WITHIN
        workload.subscribed.cancel()  # a stream that is open keeps its tunnel
        await trio.sleep(10)
        broken["left over: tunnels"] += sum(calls_of(node).relaying for node in cluster.running)
    return dict(+broken)


@pytest.mark.costly
def test_a_cluster_with_broken_links_keeps_all_laws(seed):
    assert run_simulation(broken_laws, seed, seed=seed) == {}
