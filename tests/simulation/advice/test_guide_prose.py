"""The advice that the guide gives in a sentence and without a program, followed on an ordinary day."""

from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from typing import Annotated

import pytest
import trio
from fastapi import Depends, FastAPI, Header, HTTPException
from fastapi.requests import HTTPConnection

from swimring import (
    Caller,
    CallError,
    Channel,
    HandlerFailed,
    NodeView,
    NoSuchKey,
    Overloaded,
    Rate,
    Reminder,
    Request,
    Service,
    asgi,
)
from swimring.client import connect
from tests.support.simulation.ordinary_day import USERS, Day, Provider
from tests.support.suite.page_programs import program_of
from tests.support.web.asgi_program import RunningProgram

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


def new_posts():
    """Return the outbox of the guide, and a handler that reads a wall."""
    posts = program_of("guide/between-keys.md", "# posts.py")

    @posts.app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        return posts.walls.of(request).state

    return posts, read


async def of_all_users(day, read):
    return [text for user in USERS for text in await day.node.call(read, user)]


# ----------------------------------------------------------------------------------------------------- calls and state


async def test_a_call_that_is_repeated_unless_it_may_have_run_mails_once_although_its_inner_call_is_refused(cluster):
    (posts, read), mails, errors = new_posts(), [], []

    @posts.app.on("check", idempotent=True, rate=Rate(1))
    async def check(request: Request) -> None:
        pass

    @posts.app.on("mail", rate=Rate(3, burst=1), once=False)
    async def mail(request: Request, text: str) -> None:
        mails.append(text)
        await request.node.within(0.2).call(check, "rules")
        posts.walls.of(request).state.append(text)  # after the last await

    async def act(visit):
        while True:
            try:
                return await day.node.within(0.5).call(mail, visit.user, visit.id)
            except CallError as error:
                errors.append(error)
                if error.maybe_executed:
                    raise
            await trio.sleep(1)

    day = await Day.begin(cluster, posts.app)
    await day.run(act, may_raise=(CallError, trio.TooSlowError))
    assert {error.maybe_executed for error in errors} == {False, True}
    day.assert_each_counts_once(mails)
    noted = await of_all_users(day, read)
    day.assert_each_counts_once(noted)
    refused = {visit.id for visit in day.visits if isinstance(visit.error, Overloaded)}
    assert refused
    assert refused.isdisjoint(noted)


async def test_a_client_writes_many_keys_in_memory_and_follows_their_checkpoints(cluster):
    carts, followed = program_of("guide/memory.md", "# carts.py"), {}
    keys = USERS[:2]

    @carts.app.on("watch", idempotent=True, shared=True)
    async def watch(request: Request) -> AsyncIterator[list[str] | None]:
        async for cart in carts.carts.of(request).changes():
            yield cart

    async def follow(key):
        async with mesh.follow(watch, key) as states:
            async for cart in states:
                followed[key] = cart

    async def act(visit):
        results = await mesh.within(2).call_many(carts.add, keys, visit.id)
        return [key for key, result in results.items() if result.error is None]

    day = await Day.begin(cluster, carts.app)
    async with connect(*(f"{server.name}:7979" for server in day.servers)) as mesh:
        await day.run(act, beside=[partial(follow, key) for key in keys])
    for key in keys:
        assert set(followed[key]) >= {visit.id for visit in day.answered if key in visit.value} > set()
        assert len(followed[key]) == len(set(followed[key]))
    assert sorted([key async for key in day.node.keys(carts.carts)]) == keys


@pytest.mark.crashes_on_purpose
async def test_a_late_charge_with_an_id_keeps_its_key_from_expiring_and_changes_the_state_once(cluster):
    app, provider, totals = Service("bills"), Provider(), {}
    bills = app.own_keys(list[str], durable=True, forget_after=15)

    @app.on("buy", once=True)
    async def buy(request: Request, order: str) -> None:
        await bills.of(request).remind("charge", after=5, id=order, data=order)
        await bills.of(request).remind("report", after=60)

    @bills.on_reminder("charge", once=True)
    async def charge(request: Request, reminder: Reminder[str]) -> None:
        bills.of(request).state.append(reminder.data)
        await provider.charge(reminder.call_id, reminder.data)

    @bills.on_reminder("report", once=False)
    async def report(request: Request, _reminder: Reminder) -> None:
        totals[request.key_text] = list(bills.of(request).state)

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.call(buy, visit.user, visit.id), evening=100)
    day.assert_each_counts_once(provider.charges.values())
    assert sorted(order for orders in totals.values() for order in orders) == sorted(provider.charges.values())
    assert [key async for key in day.node.keys(bills)] == []


async def test_two_equal_transfers_of_one_call_both_arrive(cluster):
    wallets = program_of("guide/between-keys.md", "# wallets.py")

    @wallets.app.on("pay twice", once=True)
    async def pay_twice(request: Request, to: str) -> None:
        own = wallets.wallets.of(request)
        for _ in range(2):
            own.state.coins -= 1
            await own.send(wallets.credit, to, 1, request.key_text)

    day = await Day.begin(cluster, wallets.app)
    await day.run(lambda visit: day.node.call(pay_twice, visit.user, visit.friend), evening=40)
    found = [await day.node.call(wallets.show, user) for user in USERS]
    assert sum(wallet.coins for wallet in found) == 100 * len(USERS)


class SoldOut(Exception):
    pass


async def test_the_error_of_a_contract_passes_only_through_a_service_that_declares_it(cluster):
    api, inventory = Service("inventory", contract=True, errors=[SoldOut]), Service("inventory")
    orders, kiosk = Service("orders", errors=[SoldOut]), Service("kiosk")

    @api.on("check", idempotent=True)
    async def check(request: Request) -> None:
        raise NotImplementedError

    @inventory.implements(check)
    async def refuse(request: Request) -> None:
        raise SoldOut

    @orders.on("place", idempotent=True)
    async def place(request: Request) -> None:
        await request.node.call(check, "tea")

    @kiosk.on("sell", idempotent=True)
    async def sell(request: Request) -> None:
        await request.node.call(check, "tea")

    async def act(visit):
        handler, error = (place, SoldOut) if visit.number % 4 else (sell, HandlerFailed)
        with pytest.raises(error):
            await day.node.call(handler, visit.user)

    day = await Day.begin(cluster, inventory, orders, kiosk)
    await day.run(act)


# --------------------------------------------------------------------------------------------------- streams and tasks


async def test_followers_go_on_only_if_their_handler_keeps_running_until_it_is_cut(cluster):
    (posts, read), plain = new_posts(), Service("plain")
    greetings, ended = Counter(), set()

    @plain.on("news")
    async def news(request: Request, returns: bool) -> AsyncIterator[str]:
        yield "hello"
        await request.node.wait_draining()
        if not returns:
            await trio.sleep_forever()

    @posts.app.on("news", shared=True)
    async def news_of_key(request: Request, returns: bool) -> AsyncIterator[str]:
        yield "hello"
        await posts.walls.of(request).wait_moving()
        if not returns:
            await trio.sleep_forever()

    async def follow(handler, user, returns):
        async with day.node.follow(handler, user, returns) as items:
            async for _ in items:
                greetings[handler, user, returns] += 1
        ended.add((handler, user, returns))

    returning = [(handler, user, True) for handler in (news, news_of_key) for user in USERS]
    running = [(handler, user, False) for handler in (news, news_of_key) for user in USERS]
    day = await Day.begin(cluster, posts.app, plain)
    followers = [partial(follow, *stream) for stream in returning + running]
    await day.run(lambda visit: day.node.call(read, visit.user), beside=followers)
    assert ended == set(returning)
    assert all(greetings[stream] > 1 for stream in running)


async def test_a_long_answer_is_read_after_send_eof_and_a_shielded_opening_has_no_deadline(cluster):
    streams, saved = program_of("guide/streams.md", "# test_streams.py", "async def count"), []

    @streams.app.on("export")
    async def export(channel: Channel[str, bytes]) -> None:
        names = [name async for name in channel]
        for _ in range(6):
            await channel.send(bytes(100_000))
        saved.extend(names)

    async def read_long_answer(visit):
        async with day.node.open(export, visit.user) as call:
            await call.send(visit.id)
            await call.send_eof()
            assert sum([len(piece) async for piece in call]) == 600_000
            await call.result()

    async def count_shielded(visit, task_status):
        with trio.CancelScope(shield=True) as opening:
            async with day.node.open(streams.count, visit.user, 2) as items:
                task_status.started()
                opening.shield = False
                assert [item async for item in items] == [0, 1]
        saved.append(visit.id)

    async def outlive_the_deadline(visit):
        try:
            async with trio.open_nursery() as nursery:
                with trio.move_on_after(0.5):
                    await nursery.start(count_shielded, visit)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    acts = [read_long_answer, outlive_the_deadline, outlive_the_deadline]
    day = await Day.begin(cluster, streams.app)
    await day.run(lambda visit: acts[visit.number % 3](visit), crash_may_raise=CallError)
    day.assert_each_counts_once(saved)
    await cluster.nothing_left()


@pytest.mark.crashes_on_purpose
async def test_a_task_that_delays_leaving_finishes_its_work_in_a_roll_also_after_a_restart(cluster):
    (posts, read), begun, starts = new_posts(), [], Counter()

    @posts.app.task
    async def work(node: NodeView) -> None:
        starts[node.name] += 1
        if starts[node.name] == 1:
            raise ConnectionError
        with node.delay_leaving():
            while True:
                text = f"{node.name} {len(begun)}"
                begun.append(text)
                await trio.sleep(4)  # longer than a drain waits for calls
                await node.call(posts.receive, "done", text)
                with trio.move_on_after(0.1):
                    await node.wait_draining()
                    return

    day = await Day.begin(cluster, posts.app)
    await trio.sleep(3)
    await day.run(lambda visit: day.node.call(read, visit.user))
    due = set(begun)
    await trio.sleep(10)
    assert len(due) > 10
    assert len(due - set(await day.node.call(read, "done"))) <= 1, "only the crash may interrupt a piece of work"


# ---------------------------------------------------------------------------------------------------------------- HTTP


async def test_sessions_in_keys_guard_routes_and_sockets_and_a_repeated_route_makes_each_call_once(cluster):
    (posts, read), app, web = new_posts(), Service("sessions"), FastAPI()
    sessions = app.own_keys(str, durable=True, auto_create=False, forget_after=15)

    @app.on("sign in", once=True)
    async def sign_in(request: Request) -> None:
        sessions.of(request).state = request.key_text

    @app.on("user", idempotent=True, shared=True)
    async def user_of(request: Request) -> str:
        return sessions.of(request).state

    @posts.app.on("greet")
    async def greet(channel: Channel[str, str]) -> str:
        return channel.request.key_text

    async def signed_in(connection: HTTPConnection) -> str:
        mesh = await asgi.mesh(connection)
        try:
            return await mesh.call(user_of, connection.cookies["session"])
        except NoSuchKey:
            raise HTTPException(401, "sign in first") from None

    @web.post("/twice")
    async def post_twice(
        user: Annotated[str, Depends(signed_in)],
        mesh: Annotated[Caller, Depends(asgi.mesh)],
        idempotency_key: Annotated[str, Header()],
    ) -> None:
        for suffix in "ab":
            await mesh.repeated_as(idempotency_key + suffix).call(posts.receive, user, idempotency_key)

    async def act(visit):
        cookie = f"session={visit.user}"
        if visit.number % 5 < 3:
            async with site.connect("WS", "/posts/greet", cookie=cookie) as socket:
                answer = await socket.receive()
            assert answer == {"result": visit.user} or (day.has_crashed and "problem" in answer)
            return
        for _ in range(2):
            assert (await site.post("/twice", cookie=cookie, idempotency_key=visit.id)).status == 200
        wall = await site.post("/posts/read", cookie=cookie)
        assert wall.json.count(visit.id) == 2

    day = await Day.begin(cluster, posts.app, app)
    web.state.swimring = day.node
    web.include_router(asgi.routes(read, greet, given={"key": signed_in}))
    site = RunningProgram(web, {})
    await day.node.call_many(sign_in, USERS)
    assert (await site.post(f"/posts/read?key={USERS[1]}", cookie=f"session={USERS[0]}")).status == 422
    await day.run(act, evening=45)
    assert (await site.post("/posts/read", cookie=f"session={USERS[0]}")).status == 401
