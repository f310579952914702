"""Keys that message each other from reminders: each message arrives once, and soon.

A seed draws a graph of keys, a kind of state, posts, and drains or crashes. Receivers answer some messages through the
same outbox. Beside them run calls that wait amid a change, and then raise.
"""

import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.ownership.turns import deadlocks
from swimring.ownership.turns.deadlocks import ReminderCycles
from swimring.rpc.deduplication.derived_ids import DerivedIds
from tests.support.state.between_keys import start

STYLES = {
    "plain": "the receivers are in the data",
    "reads": "the receivers come from the state",
    "shared": "the same, with shared=True",
    "counts": "a transaction, which reads a number before its calls and writes it afterwards",
    "nursery": "all calls of a post at the same time",
    "relayed": "each call passes a handler without a key",
}
SOON = {"none": 3.0, "drain": 8.0, "crash": 45.0}
"""By fault, the seconds for a post's answer, for one attempt, and for the arrival of a shared reminder's message."""
PAUSES = 90.0
"""Further seconds for the arrival if the reminder has a turn: it pauses each time that it has closed a cycle."""


@dataclass
class User:
    friends: list[str] = field(default_factory=list)
    inbox: list[str] = field(default_factory=list)
    points: int = 0
    """1,000 for each message, and in the style "counts" one for each letter that it has sent."""
    is_half_done: bool = False


@dataclass
class Letter:
    text: str
    """That of an answer has a space. One that ends in a question mark is answered."""
    to: list[str]


class Post(NamedTuple):
    after: float
    key: str
    text: str
    stumbles: bool = False


class Friends:
    """The service, and what its handlers have observed."""

    def __init__(self, graph, style, *, is_durable=True, work=0):
        self.graph = graph
        self.style = style
        self.posted = {}
        self.arrived = {}
        self.attempts = Counter()
        self.longest_answer = self.longest_failure = 0.0
        self.has_seen_half = False
        app = self.app = Service("friends")
        users = app.own_keys(User, durable=True) if is_durable else app.own_keys(User, replicas=2)

        @app.on("post", once=True)
        async def post(request: Request, text: str) -> None:
            own = users.of(request)
            own.state.friends = list(graph[request.key])
            await own.remind("deliver", data=Letter(text, graph[request.key]), after=0)

        @users.on_reminder("deliver", shared=style == "shared", once=style == "counts")
        async def deliver(request: Request, reminder: Reminder[Letter]) -> None:
            self.attempts[reminder.data.text] += 1
            began = trio.current_time()
            try:
                await self._send(request.node, users.of(request), reminder.data.text, reminder.data.to)
            except Exception:
                self.longest_failure = max(self.longest_failure, trio.current_time() - began)
                raise

        @app.on("relay", idempotent=True)
        async def relay(request: Request, to: str, text: str, sender: str) -> None:
            await request.node.repeated_as(f"{text} for {to}").call(receive, to, text, sender)

        @app.on("receive", once=True, cancellable=True)
        async def receive(request: Request, text: str, sender: str) -> None:
            own = users.of(request)
            own.state.inbox.append(text)
            own.state.points += 1000
            await trio.sleep(work)
            if text.endswith("?"):
                await own.remind("deliver", data=Letter(f"{text} {request.key}", [sender]), after=0)
            self.arrived[request.key, text] = trio.current_time()

        @app.on("stumble", once=True, cancellable=True)
        async def stumble(request: Request) -> None:
            users.of(request).state.is_half_done = True
            await trio.sleep(0.05)
            raise ValueError

        @app.on("show", idempotent=True, shared=True)
        async def show(request: Request) -> User:
            return users.of(request).state

        self.post, self.relay, self.receive, self.stumble, self.show = post, relay, receive, stumble, show

    async def _send(self, node, own, text, to):
        if self.style in ("reads", "shared") and " " not in text:
            to = own.state.friends
            self.has_seen_half |= own.state.is_half_done
        if self.style == "nursery":
            async with trio.open_nursery() as nursery:
                for key in to:
                    nursery.start_soon(node.call, self.receive, key, text, own.key)
            return
        points = own.state.points if self.style == "counts" else None
        for key in to:
            if self.style == "relayed":
                await node.call(self.relay, None, key, text, own.key)
            else:
                await node.call(self.receive, key, text, own.key)
        if points is not None:
            own.state.points = points + 1

    async def make(self, node, post):
        await trio.sleep(post.after)
        self.posted[post.text] = trio.current_time()
        await node.within(50).call(self.post, post.key, post.text)
        self.longest_answer = max(self.longest_answer, trio.current_time() - self.posted[post.text])
        if post.stumbles:
            with pytest.raises((ValueError, CallError)):
                await node.within(50).call(self.stumble, post.key)
            with suppress(CallError):
                user = await node.call(self.show, post.key)
                self.has_seen_half |= user.is_half_done

    def letters_of(self, posts):
        """Yield each letter that ``posts`` lead to, with its sender."""
        for post in posts:
            yield post.key, Letter(post.text, self.graph[post.key])
            if post.text.endswith("?"):
                for friend in self.graph[post.key]:
                    yield friend, Letter(f"{post.text} {friend}", [post.key])

    async def check(self, node, posts, *, answers_within, arrives_within, repeats_within=6):
        letters = [*self.letters_of(posts)]
        with trio.move_on_after(arrives_within):
            while len(self.arrived) < sum(len(letter.to) for _, letter in letters):  # noqa: ASYNC110 - virtual time
                await trio.sleep(1)
        await trio.sleep(repeats_within)
        assert max(self.longest_answer, self.longest_failure) <= answers_within, "a key has stood still"
        for key in self.graph:
            user = await node.call(self.show, key)
            expected = [letter.text for _, letter in letters if key in letter.to]
            assert sorted(user.inbox) == sorted(expected), "messages are missing, or came twice"
            sent = sum(sender == key for sender, _ in letters) if self.style == "counts" else 0
            assert user.points == 1000 * len(user.inbox) + sent, "a change was lost"
            assert not user.is_half_done
        assert not self.has_seen_half
        assert max(at - self.posted[text.split()[0]] for (_, text), at in self.arrived.items()) <= arrives_within


def draw_graph(rng):
    keys = [f"k{number}" for number in range(rng.randint(2, 10))]
    shape = rng.choice(["all", "ring", "star", "random"])
    graph = {}
    for at, key in enumerate(keys):
        others = rng.sample([one for one in keys if one != key], len(keys) - 1)
        shapes = {
            "all": others,
            "ring": [keys[at - 1]],
            "star": keys[:1] if at else others,
            "random": others[: rng.randint(1, 3)],
        }
        graph[key] = shapes[shape]
    return graph


def draw_posts(rng, keys, bursts):
    for number, burst in enumerate(bursts):
        for key in keys:
            text = f"{key}.{number}{'?' if rng.random() < 0.2 else ''}"
            yield Post(burst + rng.choice([0, 0, 0, rng.random()]), key, text, stumbles=rng.random() < 0.3)


@pytest.mark.parametrize("style", STYLES)
async def test_each_message_arrives_once_and_soon(cluster, seed, style):
    rng = random.Random(f"{style} {seed}")
    friends = Friends(draw_graph(rng), style, is_durable=rng.random() < 0.6, work=rng.choice([0, 0.002, 0.01]))
    fault = rng.choice([*SOON])
    bursts = sorted(rng.uniform(1, 12) for _ in range(3))
    posts = [*draw_posts(rng, friends.graph, bursts)]
    node = await start(cluster, rng.randint(3, 4), friends.app)
    others = cluster.running[1:]
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for post in posts:
            nursery.start_soon(friends.make, node, post)
        for burst in bursts[::2] if fault != "none" else ():
            await trio.sleep_until(began + burst + rng.uniform(0, 0.05))
            host = rng.choice(others)
            if fault == "crash":
                host.crash()
            else:
                await host.drain()
            await trio.sleep(1)
            await host.restart()
            await cluster.settled()
    soon = SOON[fault]
    arrives_within = soon if style == "shared" else soon + PAUSES
    await friends.check(node, posts, answers_within=soon, arrives_within=arrives_within, repeats_within=max(soon, 6))
    if style == "shared" and fault == "none":
        assert set(friends.attempts.values()) == {1}


async def post_among(cluster, count, style, moments, *, arrives_within):
    """Let ``count`` friends take turns to post to all others at ``moments``; return the number of attempts."""
    keys = [f"user-{number}" for number in range(count)]
    friends = Friends({key: [one for one in keys if one != key] for key in keys}, style)
    posts = [Post(after, keys[at % count], str(at)) for at, after in enumerate(moments)]
    node = await start(cluster, 3, friends.app)
    async with trio.open_nursery() as nursery:
        for post in posts:
            nursery.start_soon(friends.make, node, post)
    await friends.check(node, posts, answers_within=0.5, arrives_within=arrives_within)
    return friends.attempts.total()


@pytest.mark.parametrize(("style", "arrives_within"), [("shared", 0.5), ("plain", 15)])
async def test_twelve_friends_make_72_posts_in_ten_seconds(cluster, seed, style, arrives_within):
    rng = random.Random(seed)
    moments = [rng.uniform(0, 10) for _ in range(72)]
    attempts = await post_among(cluster, 12, style, moments, arrives_within=arrives_within)
    assert (attempts == 72) == (style == "shared")


async def test_cycles_that_follow_each_other_hold_up_no_key(cluster, seed):
    rng = random.Random(seed)
    keys = [f"user-{number}" for number in range(16)]
    graph = {key: rng.sample([one for one in keys if one != key], len(keys) - 1) for key in keys}
    friends = Friends(graph, "plain", is_durable=True, work=0.01)
    posts = [Post(after, key, f"{key}.{after}") for after in (0, 1) for key in keys]
    node = await start(cluster, 3, friends.app)
    async with trio.open_nursery() as nursery:
        for post in posts:
            nursery.start_soon(friends.make, node, post)
    await friends.check(node, posts, answers_within=SOON["none"], arrives_within=PAUSES)


async def test_probes_that_slow_down_early_break_a_law(cluster, monkeypatch):
    monkeypatch.setattr(deadlocks, "EARLY_INTERVAL", deadlocks.PROBE_INTERVAL)
    with pytest.raises(AssertionError, match=r"stood still|slow"):
        await test_cycles_that_follow_each_other_hold_up_no_key(cluster, 0)


@pytest.mark.parametrize(
    ("kind", "method", "symptom"), [(ReminderCycles, "follow", "stood still"), (DerivedIds, "fits", "came twice")]
)
async def test_a_planted_bug_breaks_a_law(cluster, monkeypatch, kind, method, symptom):
    monkeypatch.setattr(kind, method, lambda *_: False)
    with pytest.raises(AssertionError, match=symptom):
        await post_among(cluster, 6, "nursery", [0] * 3, arrives_within=30)
