"""A cycle with a reminder in it ends at once, at the cost of that reminder. Other cycles get time to end themselves."""

import math
from collections import Counter, defaultdict
from functools import partial
from itertools import pairwise

import pytest
import trio
from trio_util import AsyncValue, wait_any

from swimring import InvalidRequest, Reminder, Request, Service
from swimring.ownership.peers.client import PeerClient
from tests.support.state.between_keys import logged, start


class Chat:
    """Keys that call each other in their turns, 0.2 s after these have begun. Each call has a time ``limit``."""

    def __init__(self):
        app = self.app = Service("chat")
        inboxes = app.own_keys(int, replicas=0)
        self.attempts = defaultdict(list)
        self.refused = {}
        self.received = Counter()

        @app.on("post", once=True)
        async def post(request: Request, to: list[str], limit: float = math.inf) -> None:
            await inboxes.of(request).remind("deliver", data=(to, limit), after=0)

        @inboxes.on_reminder("deliver", once=False)
        async def deliver(request: Request, reminder: Reminder[tuple[list[str], float]]) -> None:
            self.attempts[request.key].append(trio.current_time())
            await send(request, *reminder.data)

        @app.on("tell")
        async def tell(request: Request, to: list[str]) -> None:
            await send(request, to, math.inf)

        async def send(request, to, limit):
            for key in to:
                await trio.sleep(0.2)
                try:
                    with trio.move_on_after(limit):
                        await request.node.call(receive, key)
                except InvalidRequest:
                    self.refused[request.key] = trio.current_time()
                    raise

        @app.on("receive", once=True)
        async def receive(request: Request) -> None:
            inboxes.of(request).state += 1
            self.received[request.key] += 1

        self.post, self.tell, self.receive = post, tell, receive

    async def post_in_rings(self, node, *rings):
        async with trio.open_nursery() as nursery:
            for keys in rings:
                for at, key in enumerate(keys):
                    nursery.start_soon(node.call, self.post, keys[at - 1], [key])


PAIRS = [(f"a{number}", f"b{number}") for number in range(8)]


@pytest.fixture
def probes(monkeypatch):
    """The time and the receiver of each message with early probes."""
    sent = []
    request = PeerClient.request

    def record(self, name, cmd, fields):
        if cmd == "probe_reminders":
            sent.append((trio.current_time(), name))
        return request(self, name, cmd, fields)

    monkeypatch.setattr(PeerClient, "request", record)
    return sent


async def test_each_cycle_of_reminders_has_one_victim_at_once(cluster, seed):
    chat = Chat()
    rings = [*PAIRS, "abc", "defghijk"]
    await chat.post_in_rings(await start(cluster, 3, chat.app), *rings)
    await trio.sleep(0.4)
    assert [len(chat.refused.keys() & set(keys)) for keys in rings] == [1] * len(rings)
    await trio.sleep(2)
    assert chat.received == {key: 1 for keys in rings for key in keys}


async def test_the_reminder_loses_against_handlers_whatever_their_turns(cluster, seed):
    chat = Chat()
    node = await start(cluster, 3, chat.app)
    for first, second, third in "abc", "bca", "cab":
        chat.refused.clear()
        await node.call(chat.post, first, [second])
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.call, chat.tell, second, [third])
            nursery.start_soon(node.call, chat.tell, third, [first])
        assert trio.current_time() < began + 0.4
        assert [*chat.refused] == [first]
        await trio.sleep(2)


async def test_a_turn_that_inherits_its_waiting_calls_probes_too(cluster, seed):
    chat = Chat()

    @chat.app.on("post_slowly")
    async def post_slowly(request: Request) -> None:
        await request.own.remind("deliver", data=(["b"], math.inf), after=0)
        await request.node.cast({"ns": "chat", "cmd": "tell", "key": "b", "to": ["a"]})
        await trio.sleep(3)

    node = await start(cluster, 2, chat.app)
    await node.call(post_slowly, "a")
    await trio.sleep(0.5)
    assert [*chat.refused] == ["a"]


async def test_victims_pause_for_different_times(cluster, seed):
    chat = Chat()
    await chat.post_in_rings(await start(cluster, 2, chat.app), *PAIRS)
    await trio.sleep(3)
    pauses = [chat.attempts[key][1] - refused for key, refused in chat.refused.items()]
    assert 1 <= min(pauses) < max(pauses) - 0.05 < 1.5


async def test_a_victim_does_not_use_up_its_attempts_against_a_long_reminder(cluster, seed):
    chat = Chat()
    node = await start(cluster, 2, chat.app)
    for one, other in "ab", "ba":
        chat.attempts.clear()
        await node.call(chat.post, one, [other] * 30)
        await node.call(chat.post, other, [one])
        await trio.sleep(25)
        assert max(map(len, chat.attempts.values())) <= 6
    assert chat.received == {"a": 31, "b": 31}


@pytest.mark.parametrize("limit", [2, 10])
async def test_a_short_time_limit_ends_a_cycle_of_reminders_itself(cluster, seed, limit):
    chat = Chat()
    node = await start(cluster, 3, chat.app)
    for one, other in PAIRS:
        await node.call(chat.post, one, [other], limit)
        await node.call(chat.post, other, [one], 600)
    await trio.sleep(9)
    assert not chat.refused
    await trio.sleep(4)
    assert all(chat.received[one] == 1 for one, _ in PAIRS)


async def test_a_race_ends_a_cycle_of_handlers(cluster, seed):
    chat = Chat()
    winners = []

    @chat.app.on("quote")
    async def quote(request: Request, other: str) -> None:
        async def race(function, *arguments):
            try:
                await function(*arguments)
            except InvalidRequest:
                winners.append("refusal")
            else:
                winners.append("answer")
            nursery.cancel_scope.cancel()

        await trio.sleep(0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(race, request.node.call, chat.receive, other)
            nursery.start_soon(race, trio.sleep, 2)

    node = await start(cluster, 2, chat.app)
    async with trio.open_nursery() as callers:
        callers.start_soon(node.call, quote, "a", "b")
        callers.start_soon(node.call, quote, "b", "a")
    assert set(winners) == {"answer"}


async def test_the_log_names_the_reminder_and_the_mend_once_a_minute(cluster, caplog):
    chat = Chat()
    node = await start(cluster, 1, chat.app)
    for lines in 1, 1, 2:
        await chat.post_in_rings(node, *PAIRS[:2])
        await trio.sleep(31)
        assert len(logged(caplog, "turn.deadlock")) == lines
    assert all("reminder deliver" in line and "shared=True" in line for line in logged(caplog, "turn.deadlock"))


async def test_a_slow_reminder_probes_often_only_for_ten_seconds(cluster, caplog, probes):
    chat = Chat()
    node = await start(cluster, 1, chat.app)
    await node.call(chat.post, "a", ["c"] * 70)
    await node.call(chat.tell, "b", ["a"])
    await trio.sleep(3)
    intervals = [round(later - earlier, 2) for (earlier, _), (later, _) in pairwise(probes)]
    # Each probe comes at the next multiple of its interval, so the first one with a new interval may come sooner.
    slow_from = max(at for at in range(len(intervals)) if intervals[at : at + 9] == [0.08] * 9) + 9
    assert all(found <= most for found, most in zip(intervals, [0.02, 0.04, 0.08], strict=False))
    assert intervals[3:slow_from] == [0.08] * (slow_from - 3)
    assert sum(intervals[:slow_from]) == pytest.approx(10.1, abs=0.11)
    assert len(intervals) - slow_from <= 7
    assert intervals[-1] == max(intervals) == 1
    assert not chat.refused
    assert "shared=True" in logged(caplog, "turn.slow")[0]


async def test_slow_reminders_share_their_messages(cluster, probes):
    chat = Chat()
    node = await start(cluster, 1, chat.app)
    async with trio.open_nursery() as nursery:
        for number in range(20):
            await node.call(chat.post, f"a{number}", [f"c{number}"] * 10)
            nursery.start_soon(node.call, chat.tell, f"b{number}", [f"a{number}"])
            await trio.sleep(0.007)  # so that each turn would probe at times of its own
    assert not chat.refused
    assert 20 <= len(probes) <= 45  # each turn alone sends 25


class Shop:
    """A reminder of "prices" calls "shop", whose orders read "prices" for at most ``race`` seconds."""

    def __init__(self, race, *, asks_for=0.5):
        app = self.app = Service("shop")
        keys = app.own_keys(int, replicas=0)
        self.attempts = []
        self.is_refreshed = False

        @app.on("plan", once=True)
        async def plan(request: Request, fails: int = 0) -> None:
            await keys.of(request).remind("refresh", data=fails, after=0)

        @keys.on_reminder("refresh", once=False)
        async def refresh(request: Request, reminder: Reminder[int]) -> None:
            self.attempts.append(trio.current_time())
            self.begun.value += 1
            if reminder.attempt <= reminder.data:
                raise ConnectionError("the provider is down")
            await trio.sleep(asks_for)
            await request.node.call(touch, "shop")
            self.is_refreshed = True

        @app.on("touch", idempotent=True)
        async def touch(request: Request) -> None:
            pass

        @app.on("order", idempotent=True)
        async def order(request: Request) -> None:
            await wait_any(partial(request.node.call, touch, "prices"), partial(trio.sleep, race))

        self.plan, self.order = plan, order
        self.begun = AsyncValue(0)

    async def order_in_attempts(self, node, *attempts):
        """Make an order as soon as each of these attempts begins."""
        for attempt in attempts:
            await self.begun.wait_value(attempt)
            await node.call(self.order, "shop")


async def test_a_reminder_completes_beside_a_key_whose_handlers_end_each_cycle_themselves(cluster, seed):
    shop = Shop(race=0.4)
    node = await start(cluster, 2, shop.app)
    await node.call(shop.plan, "prices")
    async with trio.open_nursery() as nursery:  # without a deadline, since calls with a near one are never refused
        while not shop.is_refreshed and len(shop.attempts) < 4:
            nursery.start_soon(node.call, shop.order, "shop")
            await trio.sleep(0.15)
    assert (shop.is_refreshed, len(shop.attempts)) == (True, 3)


async def test_a_reminder_completes_beside_handlers_whose_races_last_seven_seconds(cluster):
    shop = Shop(race=7)
    node = await start(cluster, 1, shop.app)
    await node.call(shop.plan, "prices")
    await shop.order_in_attempts(node, *range(1, 8))
    await trio.sleep(0.1)
    assert (shop.is_refreshed, len(shop.attempts)) == (True, 7)


@pytest.mark.parametrize("asks_for", [0.5, 7])
async def test_a_reminder_that_has_lost_often_still_loses_a_true_cycle(cluster, asks_for):
    shop = Shop(race=math.inf, asks_for=asks_for)
    node = await start(cluster, 1, shop.app)
    await node.call(shop.plan, "prices")
    await shop.order_in_attempts(node, *range(1, 8))
    assert trio.current_time() - shop.attempts[-1] == pytest.approx(8.1, abs=0.1)
    assert not shop.is_refreshed


async def test_a_reminder_that_has_failed_for_other_reasons_loses_a_cycle_at_once(cluster):
    shop = Shop(race=math.inf, asks_for=0.5)
    node = await start(cluster, 1, shop.app)
    await node.call(shop.plan, "prices", fails=6)
    await shop.order_in_attempts(node, 7)
    assert trio.current_time() - shop.attempts[-1] == pytest.approx(0.5, abs=0.1)
    assert not shop.is_refreshed


@pytest.mark.parametrize("sent", [[[1]], [[1, 1, "", "x"]], [[1, 1, "", 1]] * 129], ids=["short", "type", "many"])
async def test_malformed_early_probes_are_refused(cluster, sent):
    node = await start(cluster, 1, Chat().app)
    with pytest.raises(InvalidRequest):
        await node.peer(node.name).request({"ns": "swimring", "cmd": "probe_reminders", "probes": sent})
