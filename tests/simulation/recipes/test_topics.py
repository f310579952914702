"""Subscribers get each acknowledged message once and in order, or a `Missed` in its place."""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING, Self

import pytest
import trio

from swimring import Node
from swimring.errors import CallError, NodeClosed
from swimring.recipes import Message, Missed, Topics
from swimring.recipes._shared.topic_filters import partition_of
from swimring.recipes._shared.topic_log import TopicLog
from swimring.service import KeyState
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.suite.planted_bugs import seeds_from

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.testing import SimCluster, SimNode

TOPICS = ["a/x/1", "a/x/2", "b/y", "c"]
FILTERS = ["a/x/+", "b/y", "c"]
FIRST_LEVELS = ("a/x", "b/y", "c")
"""Topics that share them have one owner and one order."""
LATE = "a late subscriber"


class Readers:
    """Publishers of rising numbers, and what their subscribers have got."""

    def __init__(self, news: Topics[int], *, publishers: dict[str, SimNode]) -> None:
        self.news = news
        self.publishers = publishers
        self.acknowledged: dict[str, dict[int, float]] = {topic: {} for topic in TOPICS}
        """By topic and number, when the call began."""
        self.failed: list[Exception] = []
        self.got: dict[str, list[tuple[float, Message[int] | Missed]]] = {}
        self.rng = dice("publishers", current_seed())
        self.longest_wait = 0.25
        self.is_cut = False
        """Whether a partition separates the publishers, so that subscribers get the messages of their own side."""

    async def publish(self, topic: str) -> None:
        """Publish the numbers from 1 on, one after the other."""
        for number in itertools.count(1):
            await trio.sleep(self.rng.uniform(0, self.longest_wait))
            began = trio.current_time()
            try:
                await self.news.publish(self.publishers[topic].node, topic, number)
                self.acknowledged[topic][number] = began
            except (CallError, NodeClosed) as error:
                self.failed.append(error)

    async def subscribe(self, node: SimNode, *, task_status: trio.TaskStatus[None]) -> None:
        self.got[node.name] = []
        async with self.news.subscribe(node.node, *FILTERS) as messages:
            task_status.started()
            async for message in messages:
                self.got[node.name].append((trio.current_time(), message))

    async def read_logs(self, node: SimNode) -> None:
        """Subscribe late, and get what the logs still have."""
        self.got[LATE] = []
        async with self.news.subscribe(node.node, *FILTERS, last=100) as messages:
            with trio.move_on_after(0.5):
                async for message in messages:
                    self.got[LATE].append((trio.current_time(), message))

    @property
    def gaps(self) -> int:
        """How many times a subscriber was told that it may have missed messages."""
        return sum(isinstance(one, Missed) for got in self.got.values() for _, one in got)

    def wrong(self) -> list[str]:
        """Return what is wrong with the messages of each subscriber."""
        late = self.got.pop(LATE)
        order = [] if self.is_cut else [f"{name}: another order" for name in self.got if not self._agrees(name, late)]
        return order + [
            f"{name}, {topic}: {problem}"
            for name, got in self.got.items()
            for topic in TOPICS
            for problem in self._wrong_with(topic, got)
        ]

    def _agrees(self, name: str, late: list[tuple[float, Message[int] | Missed]]) -> bool:
        """Return whether a subscriber got the messages of topics with one owner in the order of the log."""
        got, logged = ([one for _, one in some if isinstance(one, Message)] for some in (self.got[name], late))
        common = set(got) & set(logged)
        return all(
            [one for one in got if one in common and one.topic.startswith(prefix)]
            == [one for one in logged if one in common and one.topic.startswith(prefix)]
            for prefix in FIRST_LEVELS
        )

    def _wrong_with(self, topic: str, got: list[tuple[float, Message[int] | Missed]]) -> list[str]:
        """A message may be missing if the subscriber was told of a gap in that place after it was published."""
        wrong, last, gap = [], 0, -math.inf
        for at, one in [*got, (math.inf, Message(topic, 1_000_000))]:
            if isinstance(one, Missed):
                gap = at
            elif one.topic == topic:
                between = [number for number in self.acknowledged[topic] if last < number < one.payload]
                lost = [number for number in between if self.acknowledged[topic][number] > gap]
                wrong += [f"{one.payload} came after {last}"] if one.payload <= last else []
                wrong += [f"{lost} were lost without a word before {one.payload}"] if lost else []
                last, gap = one.payload, -math.inf
        return wrong


async def run(faults: Callable[[SimCluster, list[SimNode]], Awaitable[None]]) -> Readers:
    """Publish and subscribe while ``faults`` happen to the nodes that own the topics."""
    news = Topics("news", int)
    async with open_sim_cluster() as cluster:
        owners = list(await cluster.start(4, news))
        (member,) = await cluster.start(1)  # its subscription runs through other nodes
        await cluster.settled()
        readers = Readers(news, publishers=dict(zip(TOPICS, itertools.cycle([owners[0], member]))))
        readers.is_cut = faults is cut_off
        if faults in (cut_off, pause_in_turn):  # a log has the newest 100 messages
            readers.longest_wait = 0.8
        async with trio.open_nursery() as nursery:
            for node in (owners[0], member):
                await nursery.start(readers.subscribe, node)
            async with trio.open_nursery() as publishing:
                for topic in TOPICS:
                    publishing.start_soon(readers.publish, topic)
                await faults(cluster, owners[1:])
                publishing.cancel_scope.cancel()
            await trio.sleep(1)
            await readers.read_logs(owners[0])
            nursery.cancel_scope.cancel()
        assert all(len(numbers) > 3 for numbers in readers.acknowledged.values())
        return readers


def owners(cluster: SimCluster, topic: str) -> list[SimNode]:
    """Return the owner of a topic and the node with its copy."""
    key = str(partition_of(topic, levels=2))
    node = cluster.owner_of(key, "news").node
    names = [node.name, *(member.name for member in node.replicas(key, 1, service="news"))]
    return [one for name in names for one in cluster.nodes if one.name == name]


async def restart_in_turn(cluster: SimCluster, nodes: list[SimNode]) -> None:
    for topic in TOPICS[1:3]:
        node = next(one for one in [*owners(cluster, topic), *nodes] if one in nodes)
        await node.drain()
        await node.restart()
        await cluster.settled()


async def kill_owners(cluster: SimCluster, nodes: list[SimNode]) -> None:
    """Kill owners while they are cut off from most others, so that they have messages that are not kept."""
    rng = dice("kills", current_seed())
    for topic in TOPICS[1:3]:
        node = next(one for one in [*owners(cluster, topic), *nodes] if one in nodes)
        await trio.sleep(rng.uniform(0.2, 0.4))
        with cluster.partition(node, [one for one in nodes if one is not node]):
            await trio.sleep(rng.choice([0.02, 0.06, 0.1]))
            node.crash()
        await trio.sleep(0.5)
        await node.restart()
        await cluster.settled()
        await trio.sleep(0.5)  # the copies are complete again


async def kill_all_copies(cluster: SimCluster, nodes: list[SimNode]) -> None:
    """Kill the owner of a topic and the node with its copy at once, and cut a subscriber off until others go on."""
    await trio.sleep(0.4)
    found = [pair for topic in TOPICS[1::2] if set(pair := owners(cluster, topic)) <= set(nodes)]
    with cluster.isolate(cluster.nodes[0]):
        for node in found[0] if found else nodes[:2]:
            node.crash()
        await trio.sleep(1.5)
    await trio.sleep(2)


async def cut_off(cluster: SimCluster, nodes: list[SimNode]) -> None:
    """Separate two nodes from the others, until both sides serve all topics."""
    one_side = [cluster.nodes[0], nodes[0]]
    await trio.sleep(0.3)
    with cluster.partition(one_side, [one for one in cluster.nodes if one not in one_side]):
        await trio.sleep(20)
    await cluster.settled()
    await trio.sleep(2)


@pytest.mark.costly
def test_a_rolling_restart_loses_and_repeats_nothing(seed: int) -> None:
    readers = run_simulation(lambda: run(restart_in_turn), seed=seed)
    assert (readers.wrong(), readers.gaps, readers.failed) == ([], 0, [])


@pytest.mark.costly
def test_a_killed_owner_loses_and_repeats_nothing(seed: int) -> None:
    readers = run_simulation(lambda: run(kill_owners), seed=seed)
    assert (readers.wrong(), readers.gaps) == ([], 0)


@pytest.mark.costly
def test_messages_that_are_lost_with_all_copies_are_reported(seed: int) -> None:
    assert run_simulation(lambda: run(kill_all_copies), seed=seed).wrong() == []


@pytest.mark.costly
def test_a_partition_loses_nothing_without_a_word(seed: int) -> None:
    assert run_simulation(lambda: run(cut_off), seed=seed).wrong() == []


async def pause_in_turn(cluster: SimCluster, nodes: list[SimNode]) -> None:
    """Stop an owner, and then a node with subscribers, until the others have declared it dead."""
    await trio.sleep(1)
    for node in (next(one for one in [*owners(cluster, TOPICS[2]), *nodes] if one in nodes), cluster.nodes[0]):
        node.pause()
        await trio.sleep(10)
        node.resume()
        await cluster.settled()
        await trio.sleep(1)


@pytest.mark.costly
def test_a_long_pause_is_no_gap(seed: int) -> None:
    readers = run_simulation(lambda: run(pause_in_turn), seed=seed)
    assert (readers.wrong(), readers.gaps) == ([], 0)


class ChangesInMemory:
    """The states of a key as soon as a handler has changed them, whether they are kept or not."""

    def __init__(self, own: KeyState[TopicLog]) -> None:
        self.own = own
        self.last: TopicLog | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TopicLog:
        while self.own.view is self.last:  # noqa: ASYNC110 - a change in memory wakes no task
            await trio.sleep(0.001)
        self.last = self.own.view
        return self.last


def test_a_message_that_is_sent_before_it_is_committed_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def changes(own: KeyState[TopicLog]) -> ChangesInMemory:
        return ChangesInMemory(own)

    monkeypatch.setattr(KeyState, "changes", changes)
    assert any(run_simulation(lambda: run(kill_owners), seed=seed).wrong() for seed in seeds_from(9))


def test_an_opening_without_an_epoch_of_its_own_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    add = TopicLog.add

    def add_to_one_epoch(log: TopicLog, topic: str, payload: bytes, *, epoch: int, keep: int, call_id: str) -> TopicLog:
        return add(log, topic, payload, epoch=min(epoch, 1), keep=keep, call_id=call_id)

    monkeypatch.setattr(TopicLog, "add", add_to_one_epoch)
    assert any(run_simulation(lambda: run(cut_off), seed=seed).wrong() for seed in range(200))


def test_a_hub_without_a_gap_after_a_partition_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Node, "partition_ended", None)
    assert any(run_simulation(lambda: run(cut_off), seed=seed).wrong() for seed in range(200))


async def test_a_subscriber_that_waits_in_short_scopes_gets_no_error_when_the_owner_crashes(cluster, seed):
    news = Topics("news", int, durable=True)
    nodes = await cluster.start(3, news)
    await cluster.settled()
    owner = cluster.owner_of(str(partition_of("c", levels=2)))
    node = next(one for one in nodes if one is not owner).node
    await news.publish(node, "c", 1)
    got = []
    async with news.subscribe(node, "c", last=1) as messages:
        owner.crash()
        while not got:
            with trio.move_on_after(0.03):
                got.append(await anext(messages))
    assert got == [Message("c", 1)]


@pytest.mark.slow
async def test_a_subscriber_gets_all_of_a_burst_of_repeated_calls_that_wait_for_their_receipts(cluster, seed):
    news = Topics("news", str, durable=True)
    [one] = await cluster.start(1, news)

    async def publish(name, age=0):
        await news.publish(one.node.repeated_as(name, age=age), "c", name.ljust(60_000))

    for name in "becomes a receipt", "a minute later":
        await publish(name)
        await trio.sleep(70)
    names = [f"{number:02}" for number in range(24)]
    async with news.subscribe(one.node, "c") as messages, trio.open_nursery() as nursery:
        with cluster.slow_storage(0.01, 0.2):
            for name in names[:12] * 2:
                nursery.start_soon(publish, name, 1)
            await trio.sleep(0.01)
            for name in names[12:]:  # first attempts read no receipt, and fill the window meanwhile
                nursery.start_soon(publish, name)
            while names:
                message = await anext(messages)
                assert isinstance(message, Message)
                names.remove(message.payload.strip())
