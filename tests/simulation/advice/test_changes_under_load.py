"""The changes and repairs that the how-to pages advise, made while an ordinary day goes on."""

import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated

import attrs
import pydantic
import pytest
import trio
from fastapi import FastAPI, Header

from swimring import KeepUnknown, Rate, Reminder, Request, Service, asgi
from swimring.recipes import KeyValue, WorkflowRun
from swimring.service import builtin_api
from tests.support.simulation.ordinary_day import USERS, Day, Provider
from tests.support.suite.page_programs import program_of
from tests.support.web.asgi_program import RunningProgram

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


def deploy(day, *services):
    """Let each server start with ``services`` from its next restart on."""
    for server in day.servers:
        server.setup = replace(server.setup, services=services)


@dataclass
class Bare:
    text: str


@dataclass
class Letter:
    text: str
    stamps: int = 1


class LetterModel(pydantic.BaseModel):
    text: str
    stamps: int = 1


@attrs.define
class BareOfAttrs:
    text: str


class Mail:
    """An outbox that sends a ``kind`` to a friend's key, and then pays twice for it at a provider."""

    def __init__(self, provider, kind, *, shared=True, has_option=False, middleware=()):
        self.app = app = Service("mail")
        self.provider = provider
        boxes = app.own_keys(list[kind], durable=True)
        argument = Annotated[kind, KeepUnknown]
        for function in middleware:
            app.middleware(function)

        @app.on("post", once=True)
        async def post(request: Request, to: str, text: str, *, token: str = "", user: str = "") -> None:
            await boxes.of(request).remind("send", after=0, data=(to, kind(text=text)))

        @boxes.on_reminder("send", once=False, shared=shared)
        async def send(request: Request, reminder: Reminder[tuple[str, kind]]) -> None:
            to, letter = reminder.data
            await request.node.call(receive, to, letter, token="t1")
            await provider.charge(f"{reminder.call_id} paper", ("paper", letter.text))
            await trio.sleep(2)  # so that the key moves between the calls and the end
            await provider.charge(f"{reminder.call_id} postage", ("postage", letter.text))

        async def plain(request: Request, letter: argument, *, token: str = "", user: str = "") -> None:
            boxes.of(request).state.append(letter)

        async def with_option(
            request: Request, letter: argument, rank: int = 0, *, token: str = "", user: str = ""
        ) -> None:
            await plain(request, letter)

        @app.on("read", idempotent=True)
        async def read(request: Request, *, token: str = "", user: str = "") -> list[kind]:
            return boxes.of(request).state

        receive = app.on("receive", once=True, cancellable=True)(with_option if has_option else plain)
        self.post, self.read = post, read

    async def assert_delivery(self, day, **options):
        async def act(visit):
            await day.node.call(self.post, visit.user, visit.friend, visit.id, token="t1")

        await day.run(act, evening=60, **options)
        texts = [letter.text for user in USERS for letter in await day.node.call(self.read, user, token="t1")]
        day.assert_each_counts_once(texts)
        expected = [(fee, text) for text in texts for fee in ("paper", "postage")]
        assert Counter(self.provider.charges.values()) == Counter(expected)


async def authenticate(request, call_next):
    user = {"t1": "ada"}[request.message["token"]]
    return await call_next(replace(request, message={**request.message, "user": user}))


async def test_letters_count_once_in_a_roll_that_adds_a_model_a_field_a_parameter_and_middleware(cluster):
    provider = Provider()
    old = Mail(provider, Bare, shared=False)
    new = Mail(provider, LetterModel, has_option=True, middleware=[authenticate])
    day = await Day.begin(cluster, old.app)
    deploy(day, new.app)
    await old.assert_delivery(day)


async def test_letters_count_once_if_a_roll_removes_a_field_and_a_parameter_and_hung_keys_are_restarted(cluster):
    hung = []

    class HangingProvider(Provider):
        async def charge(self, idempotency_key, what):
            await super().charge(idempotency_key, what)
            if day.has_crashed and len(hung) < 3 and what not in hung:
                hung.append(what)
                await trio.sleep_forever()

    async def restart_keys():
        await trio.sleep(45)
        assert len(hung) == 3
        for user in USERS:
            await day.node.call(builtin_api.restart_key, None, "mail", user.encode())

    provider = HangingProvider()
    old, new = Mail(provider, Letter, has_option=True), Mail(provider, BareOfAttrs)
    day = await Day.begin(cluster, old.app)
    deploy(day, new.app)
    await old.assert_delivery(day, beside=[restart_keys])


async def test_an_outbox_in_the_state_is_replaced_by_a_shared_reminder_with_a_new_name(cluster):
    """Under the old name, each version would get reminders of the other, and would not find their arguments."""

    @dataclass
    class Wall:
        texts: list[str] = field(default_factory=list)
        unsent: dict[str, str] = field(default_factory=dict)

    def program(*, is_new):
        app = Service("posts")
        walls = app.own_keys(Wall, durable=True)

        @app.on("post", once=True)
        async def post(request: Request, to: str, text: str) -> None:
            own = walls.of(request)
            if is_new:
                await own.remind("send anew", after=0, data=(to, text))
            else:
                own.state.unsent[text] = to
                await own.remind("send", after=0)

        async def send(request: Request, reminder: Reminder) -> None:
            unsent = walls.of(request).state.unsent
            for text, to in unsent.items():
                await request.node.call(receive, to, text)
            unsent.clear()

        async def send_anew(request: Request, reminder: Reminder[tuple[str, str]]) -> None:
            await request.node.call(receive, *reminder.data)

        @app.on("receive", once=True)
        async def receive(request: Request, text: str) -> None:
            walls.of(request).state.texts.append(text)

        @app.on("read", idempotent=True)
        async def read(request: Request) -> list[str]:
            return walls.of(request).state.texts

        walls.on_reminder("send", once=True)(send)
        if is_new:
            walls.on_reminder("send anew", shared=True)(send_anew)
        return app, post, read

    old, post, read = program(is_new=False)
    new, _, _ = program(is_new=True)
    day = await Day.begin(cluster, old)
    deploy(day, new)
    await day.run(lambda visit: day.node.call(post, visit.user, visit.friend, visit.id), evening=40)
    day.assert_each_counts_once([text for user in USERS for text in await day.node.call(read, user)])


async def test_old_and_new_callers_of_a_store_keep_a_new_field_of_its_values(cluster):
    old, new = KeyValue("letters", Bare, replicas=1), KeyValue("letters", Letter, replicas=1)
    day = await Day.begin(cluster, old)
    deploy(day, new)

    async def act(visit):
        await new.put(day.node, visit.id, Letter("draft", stamps=3))
        entry = await old.entry(day.node, visit.id)
        entry.value.text = "final"
        await old.put(day.node, visit.id, entry.value, expect=entry.version)
        assert await new.get(day.node, visit.id) == Letter("final", stamps=3)

    await day.run(act)


async def test_a_loop_over_the_keys_rewrites_all_values_for_the_old_program(cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "changes", program_of("howto/change-a-class.md", "# changes.py"))
    page, keys = program_of("howto/change-a-class.md", "# orders.py"), [f"order {number}" for number in range(30)]

    def program(kind):
        app = Service("orders")
        orders = app.own_keys(kind, durable=True)

        @app.on("add", once=True)
        async def add(request: Request) -> None:
            orders.of(request).state.price += 100

        @app.on("price", once=True)
        async def price(request: Request) -> int:
            return orders.of(request).state.price

        return app

    async def call(command, key):
        return await day.node.request({"ns": "orders", "cmd": command, "key": key}, once=True)

    async def rewrite():
        async for key in day.node.keys("orders"):
            await call("price", key)
            await trio.sleep(0.5)  # so that the loop meets the faults

    async def go_back_to(kind):
        deploy(day, program(kind))
        for server in day.servers:
            await server.drain()
            await server.restart()
            await cluster.settled()

    day = await Day.begin(cluster, program(page.SecondDeploy))
    for key in keys:
        await call("add", key)
    await go_back_to(page.FirstDeploy)
    await day.run(lambda visit: call("add", visit.user), beside=[rewrite], evening=15)
    await go_back_to(page.Before)
    assert {await call("price", key) for key in keys} == {1}
    assert len(day.answered) <= sum([await call("price", user) for user in USERS]) <= len(day.visits)


async def test_a_busy_key_gains_its_options_and_is_split_in_one_roll(cluster):
    parts = [f"post-1/{number}" for number in range(4)]

    def program(*, is_fast):
        app = Service("likes")
        likes = app.own_keys(list[str], durable=True)

        @app.on("like", once=True, pure=is_fast)
        async def like(request: Request, text: str) -> None:
            likes.of(request).state.append(text)

        @app.on("read", idempotent=True, shared=is_fast)
        async def read(request: Request) -> list[str]:
            return likes.of(request).state

        return app, like, read

    async def total():
        results = await day.node.call_many(read, ["post-1", *parts])
        assert [result.error for result in results.values() if result.error] == []
        return [text for result in results.values() for text in result.value]

    async def act(visit):
        if visit.number % 2:
            await day.node.call(old_like, "post-1", visit.id)
        else:
            await day.node.call(like, day.dice.choice(parts), visit.id)
        assert visit.id in await total()

    old, old_like, _ = program(is_fast=False)
    new, like, read = program(is_fast=True)
    day = await Day.begin(cluster, old)
    deploy(day, new)
    await day.run(act)
    day.assert_each_counts_once(await total())


async def test_an_erasure_cancels_and_deletes_the_child_runs_that_the_key_remembers(cluster):
    shop, cancelled = program_of("howto/erase-a-persons-data.md", "# shop.py"), []

    @shop.orders.workflow("track")
    async def track(run: WorkflowRun, address: str) -> None:
        await run.sleep(3600)

    @shop.orders.workflow("deliver")
    async def deliver(run: WorkflowRun, customer: str, address: str) -> None:
        child = str(await run.uuid())
        await run.call(remember, customer, child)
        await track.start(run, child, address)

    @shop.shop.on("remember", once=True)
    async def remember(request: Request, run_id: str) -> None:
        shop.customers.of(request).state.orders.append(run_id)

    @shop.shop.on("buy", once=True, cancellable=True)
    async def buy(request: Request, order_id: str) -> None:
        shop.customers.of(request).state.orders.append(order_id)
        await shop.customers.of(request).remind("deliver", after=0, id=order_id, data="12 Elm Street")

    @shop.customers.on_reminder("deliver", once=False)
    async def start_delivery(request: Request, reminder: Reminder[str]) -> None:
        await deliver.start(request.node, reminder.id, request.key_text, reminder.data)

    @shop.shop.on("runs", idempotent=True)
    async def runs(request: Request) -> list[str]:
        return shop.customers.of(request).state.orders

    async def erase(customer):
        for _ in range(60):
            with suppress(ValueError):
                return await day.node.call(shop.erase, customer)
            for run_id in await day.node.call(runs, customer):
                with suppress(LookupError):
                    await shop.orders.cancel(day.node, run_id)
                    cancelled.append(run_id)
            await trio.sleep(1)
        pytest.fail(f"{customer} cannot be erased")

    async def act(visit):
        customer = USERS[visit.number // 6 % 6]
        if visit.number % 6 == 0:
            await day.node.call(buy, customer, visit.id)
        elif visit.number % 6 == 3:
            await erase(customer)
        else:
            await day.node.call(runs, customer)

    day = await Day.begin(cluster, shop.shop, shop.orders)
    await day.run(act)
    for user in USERS:
        await erase(user)
    await trio.sleep(40)
    assert set(cancelled) - {visit.id for visit in day.visits}, "no child was cancelled"
    assert [run_id async for run_id, _ in shop.orders.runs(day.node)] == []


async def test_each_user_has_a_rate_and_pages_share_no_snapshots_of_other_users(cluster):
    app, web, newest = Service("notes"), FastAPI(), {}
    notes = app.own_keys(list[str], durable=True)

    @app.on("write", once=True, rate=Rate(1, per="key", burst=1))
    async def write(request: Request, text: str) -> float:
        notes.of(request).state.append(text)
        return trio.current_time()

    @app.on("watch", idempotent=True, shared=True, snapshots=True)
    async def watch(request: Request) -> AsyncIterator[list[str]]:
        async for texts in notes.of(request).changes():
            yield texts or []

    async def signed_in(session: Annotated[str, Header()]) -> str:
        return session

    async def follow(user):
        while True:
            async with site.connect("GET", "/notes/watch", session=user) as stream:
                while (event := await stream.event()) and event.name != "problem":
                    newest[user] = event.data
            await trio.sleep(0.5)

    async def post(user, text):
        answer = await site.post("/notes/write", {"text": text}, session=user)
        assert answer.status == 200, answer.body
        return answer.json

    day = await Day.begin(cluster, app)
    web.state.swimring = day.node
    web.include_router(asgi.routes(write, watch, given={"key": signed_in}))
    site = RunningProgram(web, {})
    await day.run(lambda visit: post(visit.user, visit.id), beside=[partial(follow, user) for user in USERS])
    day.assert_each_counts_once(text for texts in newest.values() for text in texts)
    assert all(visit.id in newest[visit.user] for visit in day.answered)
    first, other, second = [await post(user, "late") for user in ("ada", "bob", "ada")]
    assert other - first < 0.5 < second - first
