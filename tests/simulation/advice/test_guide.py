"""The advice of the tutorial and the guide about calls, state and streams, followed on an ordinary day."""

import math
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from swimring import CallError, ConnectionLost, NodeView, OwnershipLost, Reminder, Request, Service
from swimring.recipes import Run, Schedule
from tests.support.simulation.ordinary_day import USERS, Day
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


def new_poll():
    """Return the poll of the tutorial, which takes any text as a choice."""
    literal = {("tea", "coffee", "water"): str}
    return program_of("tutorial/live-poll.md", " app.py", Service=Service, Request=Request, Literal=literal)


# ----------------------------------------------------------------------------------------------------- calls and state


async def test_tabs_pass_each_drink_on_to_the_poll_and_can_be_followed_and_listed(cluster):
    poll = new_poll()
    tabs = program_of("guide/state.md", "# tabs.py")

    @tabs.app.on("order", once=True, cancellable=True)
    async def order(request: Request, drink: str) -> None:
        tabs.tabs.of(request).state.drinks.append(drink)
        await tabs.tabs.of(request).remind("count", data=drink, after=0)

    @tabs.tabs.on_reminder("count", shared=True)
    async def count(request: Request, reminder: Reminder[str]) -> None:
        await request.node.call(poll.vote, "drinks", reminder.data)

    day = await Day.begin(cluster, poll.app, tabs.app)
    await day.node.call_many(tabs.open_tab, USERS, "ada")
    followed = {user: [] for user in USERS}

    async def follow(user):
        async with day.node.follow(tabs.watch, user) as states:
            async for tab in states:
                assert len(tab.drinks) >= len(followed[user])
                followed[user] = tab.drinks

    async def act(visit):
        await day.node.call(order, visit.user, visit.id)
        if visit.user == USERS[0]:
            assert sorted([key async for key in day.node.keys(tabs.tabs)]) == sorted(USERS)

    await day.run(act, beside=[partial(follow, user) for user in USERS], evening=40)
    drinks = Counter(drink for drinks in followed.values() for drink in drinks)
    assert await day.node.call(poll.result, "drinks") == drinks
    day.assert_each_counts_once(drinks)


async def test_a_handler_that_awaits_needs_no_lock_and_may_call_in_one_direction(cluster):
    poll, app = new_poll(), Service("guests")
    guests = app.own_keys(list[str], durable=True)

    @app.on("note", once=True, cancellable=True)
    async def note(request: Request, texts: list[str]) -> list[str]:
        earlier = guests.of(request).state
        await request.node.call(poll.result, "drinks")
        guests.of(request).state = earlier + texts
        return earlier

    day = await Day.begin(cluster, poll.app, app)
    await day.run(lambda visit: day.node.call(note, visit.number % 3, [visit.id]))
    day.assert_each_counts_once([text for key in range(3) for text in await day.node.call(note, key, [])])


async def test_an_order_that_names_its_vote_can_be_repeated_at_once(cluster):
    poll, bar = new_poll(), Service("bar")

    @bar.on("order", idempotent=True)
    async def order(request: Request) -> int:
        return await request.node.repeated_as(request.key_text).call(poll.vote, "drinks", "tea")

    day = await Day.begin(cluster, poll.app, bar)
    await day.run(lambda visit: day.node.call(order, visit.id))
    again = {visit.id: await day.node.call(order, visit.id) for visit in day.visits}
    assert all(again[visit.id] == visit.value for visit in day.answered)
    assert sorted(again.values()) == list(range(1, len(day.visits) + 1))


async def test_a_handler_without_an_option_mails_at_most_once_through_an_open_resource(cluster):
    poll, app, sent = new_poll(), Service("mail"), []

    @app.resource
    @asynccontextmanager
    async def connection(node: NodeView):
        closed = trio.Event()
        try:
            yield closed
        finally:
            closed.set()

    @app.on("mail")
    async def mail(request: Request, text: str) -> None:
        sent.append(text)
        await request.node.call(poll.result, text)
        assert not connection.of(request).is_set()

    day = await Day.begin(cluster, poll.app, app)
    await day.run(lambda visit: day.node.call(mail, visit.user, visit.id), crash_may_raise=ConnectionLost)
    day.assert_each_counts_once(sent)
    assert all(visit.error.maybe_executed for visit in day.visits if visit.error and visit.id in sent)


async def test_a_caller_that_gives_up_cancels_the_handler_and_its_calls_in_flight(cluster):
    app, finished = Service("chain"), set()

    @app.on("inner", idempotent=True)
    async def inner(request: Request) -> None:
        await trio.sleep(0.7)
        finished.add(request.key_text)

    @app.on("outer", idempotent=True)
    async def outer(request: Request, key_of_inner: str) -> None:
        await request.node.call(inner, key_of_inner)

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.within(10).call(outer, visit.user, visit.id))
    assert finished == {visit.id for visit in day.answered}


async def test_an_order_takes_stock_of_another_team_at_most_once(cluster):
    inventory = program_of("guide/contracts.md", "# inventory.py")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "inventory_api", inventory)
        orders = program_of("guide/contracts.md", "# orders.py")
    day = await Day.begin(cluster, inventory.app, orders.app)
    await day.run(lambda visit: day.node.call(orders.place, visit.user, visit.id), crash_may_raise=ConnectionLost)
    stock = await day.node.call_many(inventory.add, [visit.id for visit in day.visits], 0)
    day.assert_each_counts_once({product: -result.value.on_hand for product, result in stock.items()})


# ------------------------------------------------------------------------------------------------------------- streams


def new_streams():
    return program_of("guide/streams.md", "test_streams.py")


async def test_items_channels_and_proxies_end_whole_or_raise(cluster):
    streams = new_streams()
    day = await Day.begin(cluster, streams.app)

    async def read(handler, visit):
        async with day.node.open(handler, visit.user, 2) as items:
            assert [item async for item in items] == [0, 1]

    async def read_in_short_receives(visit):
        found = []
        async with day.node.open(streams.count, visit.user, 2) as items:
            for patience in (0.0005, 0.001, 0.002, 30, 30):
                with trio.move_on_after(patience), suppress(StopAsyncIteration):
                    found.append(await anext(items))
        assert found == [0, 1]

    async def send_from_several_tasks(visit):
        async with day.node.open(streams.lengths, visit.user) as call:
            await day.node.at_once(3).for_each(["a", "bb", "ccc"], call.send)
            assert sorted([await call.receive() for _ in range(3)]) == [1, 2, 3]
            assert await call.result() == "done"

    acts = [partial(read, streams.count), partial(read, streams.relay), read_in_short_receives, send_from_several_tasks]
    await day.run(lambda visit: acts[visit.number % len(acts)](visit), crash_may_raise=CallError)
    await cluster.nothing_left()


async def test_an_idle_time_out_ends_a_stream_unless_a_drain_has_cut_it(cluster):
    streams = new_streams()
    day = await Day.begin(cluster, streams.app)
    await day.run(lambda _: streams.test_idle_time_out(day.node), may_raise=CallError)
    await cluster.nothing_left()


async def test_a_tunnel_carries_all_bytes_or_is_reset(cluster):
    streams = new_streams()
    await cluster.run("echo", trio.serve_tcp, streams.echo, 7)
    day = await Day.begin(cluster, streams.app)
    [entrance] = await cluster.start(1, streams.entrances)

    async def act(visit):
        async with await trio.open_tcp_stream(entrance.name, 7000) as client:
            await client.send_all(visit.id.encode())
            await client.send_eof()
            assert b"".join([chunk async for chunk in client]) == visit.id.encode()

    await day.run(act, crash_may_raise=trio.BrokenResourceError)
    await cluster.nothing_left()


async def test_a_call_to_every_node_is_right_or_raises(cluster):
    streams = new_streams()
    day = await Day.begin(cluster, streams.app)

    async def total(name):
        async with day.node.peer(name).open(streams.count, None, 2) as items:
            return sum([item async for item in items])

    async def act(_visit):
        names = [one.name for one in day.node.members if one.status.active and "demo" in one.metadata.services]
        assert await day.node.at_once(8).for_each(names, total) == dict.fromkeys(names, 1)

    await day.run(act, may_raise=CallError)


async def test_streams_say_goodbye_and_a_task_does_its_last_work_in_a_roll(cluster):
    streams, poll, ends = new_streams(), new_poll(), Counter()

    @poll.app.on("news", idempotent=True, shared=True)
    async def news(request: Request) -> AsyncIterator[str]:
        yield "hello"
        await poll.polls.of(request).wait_moving()
        yield "goodbye"

    @poll.app.on("follow", idempotent=True, shared=True)
    async def follow(request: Request) -> AsyncIterator[str]:
        yield "hello"
        try:
            async for _ in poll.polls.of(request).changes():
                pass
        except OwnershipLost:
            yield "goodbye"

    @poll.app.task
    async def last_work(node: NodeView) -> None:
        with node.delay_leaving():
            await node.wait_draining()
            await node.call(poll.vote, "left", node.name)

    async def listen(handler, key):
        while not day.has_crashed:
            try:
                async with day.node.open(handler, key) as items:
                    assert [item async for item in items] == ["hello", "goodbye"]
                ends[handler] += 1
            except CallError:
                assert day.has_crashed
            await trio.sleep(0.5)

    day = await Day.begin(cluster, streams.app, poll.app)
    listeners = [partial(listen, handler, user) for handler in (news, follow, streams.news) for user in USERS]
    await day.run(lambda visit: day.node.call(poll.vote, visit.user, "tea"), beside=listeners)
    assert min(ends[news], ends[follow], ends[streams.news]) >= len(USERS)
    assert await day.node.call(poll.result, "left") == {server.name: 1 for server in day.servers}


async def test_a_handler_merges_generators_in_a_nursery_and_its_caller_lifts_the_deadline_of_the_opening(cluster):
    streams = new_streams()

    @trio.as_safe_channel
    async def numbers(node, key):
        async with node.open(streams.count, key, 2) as items:
            async for item in items:
                yield item

    @streams.app.on("merge")
    async def merge(request: Request) -> AsyncIterator[int]:
        async def pump(key, sender):
            async with sender, numbers(request.node, key) as items:
                async for item in items:
                    await sender.send(item)

        sender, receiver = trio.open_memory_channel(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pump, "a", sender.clone())
            nursery.start_soon(pump, "b", sender)
            async for item in receiver:
                yield item

    async def act(visit):
        with trio.fail_after(0.8) as opening:
            async with day.node.open(merge, visit.user) as items:
                opening.deadline = math.inf
                assert sorted([item async for item in items]) == [0, 0, 1, 1]

    day = await Day.begin(cluster, streams.app)
    await day.run(act, crash_may_raise=(CallError, ExceptionGroup))
    await cluster.nothing_left()


async def test_a_second_order_needs_a_name_of_its_own_even_after_minutes(cluster):
    poll = new_poll()
    [one] = await cluster.start(1, poll.app)
    await one.node.repeated_as("ada").call(poll.vote, "drinks", "tea")
    await trio.sleep(120)
    assert await one.node.repeated_as("ada").call(poll.vote, "drinks", "tea") == 1
    assert await one.node.repeated_as("order 2").call(poll.vote, "drinks", "tea") == 2


async def test_equal_calls_that_pass_on_a_missing_header_as_their_name_each_count(cluster):
    poll = new_poll()
    [one] = await cluster.start(1, poll.app)
    for votes in (1, 2):
        assert await one.node.repeated_as(None).call(poll.vote, "drinks", "tea") == votes


async def test_a_row_counts_in_each_run_of_a_job_only_if_its_name_includes_the_run(cluster):
    poll, jobs, counts = new_poll(), Schedule("jobs", replicas=1), []

    @jobs.run("import", every=100)
    async def count_row(run: Run) -> None:
        by_row = await run.node.repeated_as("row 1").call(poll.vote, "a", "tea")
        by_run = await run.node.repeated_as(f"{run.due} row 1").call(poll.vote, "b", "tea")
        counts.append((by_row, by_run))

    await cluster.start(1, poll.app, jobs)
    await trio.sleep(210)
    assert counts[:2] == [(1, 1), (1, 2)]


async def test_a_pattern_does_not_match_the_default_of_an_omitted_field(cluster):
    app = Service("poll")
    prices = program_of("guide/services.md", "end of app.py", app=app, Request=Request, Choice=str)
    [one] = await cluster.start(1, app)
    assert await one.node.call(prices.price, None, prices.Order(choice="tea"), "staff-1") == 300
    assert await one.node.call(prices.price, None, prices.Order(choice="tea", cups=1), "staff-1") == 0


async def test_a_cancelled_handler_without_once_keeps_its_change(cluster):
    poll = new_poll()

    @poll.app.on("slow vote", once=False)
    async def slow_vote(request: Request) -> None:
        poll.polls.of(request).state["tea"] = 1
        await trio.sleep_forever()

    [one] = await cluster.start(1, poll.app)
    with trio.move_on_after(2):
        await one.node.call(slow_vote, "drinks")
    assert await one.node.call(poll.result, "drinks") == {"tea": 1}
