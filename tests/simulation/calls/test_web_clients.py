"""Web clients that repeat writes and read topics through any node, while nodes crash."""

import itertools
import json
import random
from contextlib import asynccontextmanager, suppress
from urllib.parse import quote

import pytest
import trio

from swimring.asgi.generated_routes.result_route import ResultRoute
from swimring.asgi.program_state import publish
from swimring.recipes.topics.subscription import Subscription
from swimring.service import TypedCaller
from swimring.testing import current_seed, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.web.asgi_program import RunningProgram
from tests.support.web.web_shop import count, news, prices, program_of, shop

PROGRAM = program_of(None, shop, news, prices)


class Balancer:
    """Sends each request to the web program of any node. A crash of that node cuts the request."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._requests = {}
        self.rng = random.Random(current_seed())

    @asynccontextmanager
    async def any_program(self, *, at_most):
        """The client leaves after ``at_most`` seconds."""
        node = self.rng.choice(self._cluster.running)
        with trio.move_on_after(at_most) as scope:
            self._requests[scope] = node
            async with publish(None, node.node) as state:
                yield RunningProgram(PROGRAM, state)
        del self._requests[scope]

    async def post_until_answered(self, url, content, name):
        while True:
            async with self.any_program(at_most=self.rng.choice([0.002, 0.01, 3])) as web:
                response = await web.post(url, content, idempotency_key=name)
                if response.status == 200:
                    return response.json
            await trio.sleep(0.05)

    async def crash_in_turn(self, times):
        for _ in range(times):
            await trio.sleep(self.rng.uniform(0.5, 1.5))
            node = self.rng.choice(self._cluster.running)
            for scope, at in self._requests.items():
                if at is node:
                    scope.cancel()
            node.crash()
            await trio.sleep(2)
            await node.restart()
            await self._cluster.settled()


@asynccontextmanager
async def under_crashes(service):
    """Run three nodes that crash in turn. The event is set when that is over."""
    async with open_sim_cluster() as cluster:
        await cluster.start(3, service, profile=QUICK)
        await cluster.settled()
        balancer, over = Balancer(cluster), trio.Event()

        async def crash():
            await balancer.crash_in_turn(2)
            over.set()

        with cluster.latency(0.001, 0.004), trio.fail_after(200):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(crash)
                yield cluster, balancer, over


async def repeat_writes():
    """Return by how much the count is off."""
    async with under_crashes(shop) as (cluster, balancer, over):
        for number in itertools.count(1):
            answer = await balancer.post_until_answered("/api/shop/add?key=k", {}, f"write {number}")
            if answer != number or over.is_set():
                await over.wait()
                return await cluster.running[0].node.call(count, "k") - number
            await trio.sleep(0.2)
    raise AssertionError


def test_writes_that_are_repeated_under_their_names_are_counted_exactly(seed):
    assert run_simulation(repeat_writes, seed=seed) == 0


def test_planted_bug_a_repetition_has_a_new_id(monkeypatch):
    repeated_as, numbers = TypedCaller.repeated_as, itertools.count()
    monkeypatch.setattr(
        TypedCaller, "repeated_as", lambda self, name, **how: repeated_as(self, str(next(numbers)), **how)
    )
    monkeypatch.setattr(ResultRoute, "_places_of", lambda *_: [])  # or the key would refuse the new id
    assert any(run_simulation(repeat_writes, seed=seed) for seed in range(5))


async def read_topics():
    """Return what a page has got that reconnects at random moments, and what was published, by topic."""
    topics = ["a/1", "a/2", "b/1"]
    url = f"/api/news/messages?last=3&filters={quote(json.dumps(topics))}"
    got, sent, last_id = {topic: [] for topic in topics}, {topic: [] for topic in topics}, ""
    async with under_crashes(news) as (_, balancer, over):
        numbers, begun = itertools.count(), trio.Event()

        async def send(topic):
            payload = str(next(numbers))
            sent[topic].append(payload)
            await balancer.post_until_answered("/api/news/send", {"topic": topic, "payload": payload}, payload)

        async def read():
            nonlocal last_id
            while True:
                async with (
                    balancer.any_program(at_most=balancer.rng.uniform(0.01, 1)) as web,
                    web.connect("GET", url, last_event_id=last_id) as stream,
                ):
                    for _ in range(balancer.rng.randint(1, 8)):  # also in the middle of a batch of old messages
                        event = await stream.event()
                        if event is None or event.name == "problem":
                            break
                        last_id = event.id
                        begun.set()
                        assert event.name != "missed"
                        if event.name == "message":
                            got[event.data["topic"]].append(event.data["payload"])
                await trio.sleep(balancer.rng.uniform(0, 0.5))

        for topic in topics * 4:
            await send(topic)
        for topic in topics:
            del sent[topic][0]  # the page asks for the last three
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await begun.wait()
            while not over.is_set():
                await send(balancer.rng.choice(topics))
                await trio.sleep(0.2)
            with trio.move_on_after(20):
                while got != sent:  # noqa: ASYNC110 - virtual time
                    await trio.sleep(1)
            nursery.cancel_scope.cancel()
    return got, sent


@pytest.mark.costly
def test_a_page_gets_each_message_once_across_connections(seed):
    got, sent = run_simulation(read_topics, seed=seed)
    assert got == sent


def test_planted_bug_the_position_moves_at_the_start_of_a_batch(monkeypatch):
    take = Subscription._take_from_backlog

    def move_first(self):
        for partition, line, found in self._backlog:
            if found is None:
                self._positions[partition] = line
                self._retained_until.pop(partition, None)
        return take(self)

    monkeypatch.setattr(Subscription, "_take_from_backlog", move_first)
    assert any(got != sent for got, sent in (run_simulation(read_topics, seed=seed) for seed in range(5)))


@pytest.mark.costly
def test_a_page_that_watches_a_key_goes_on_and_never_back(seed):
    async def scenario():
        seen = [0]
        async with under_crashes(prices) as (_, balancer, over), trio.open_nursery() as nursery:

            async def watch():
                while True:
                    async with (
                        balancer.any_program(at_most=5) as web,
                        web.connect("GET", "/api/prices/watch?key=k") as stream,
                    ):
                        with suppress(AttributeError):
                            while (event := await stream.event()).name == "message":
                                seen.append(event.data or 0)
                    await trio.sleep(0.1)

            nursery.start_soon(watch)
            for value in itertools.takewhile(lambda _: not over.is_set(), itertools.count(1)):
                await balancer.post_until_answered("/api/prices/put?key=k", {"value": value}, f"put {value}")
                await trio.sleep(0.2)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        assert seen == sorted(seen)
        assert seen[-1] == value

    run_simulation(scenario, seed=seed)
