"""A value that swimring keeps for later stays as it was, and a value is converted or drawn once."""

import hashlib
import threading
from dataclasses import dataclass, field, make_dataclass, replace
from typing import Annotated, Any, NotRequired
from uuid import UUID, uuid4

import pytest
import trio
from pydantic import AfterValidator, RootModel, create_model
from typing_extensions import TypedDict

from swimring import CallNext, InvalidRequest, Request, Service, Stored
from swimring.recipes import Cache, KeyValue, Step, WorkflowRun, Workflows

pytestmark = pytest.mark.slow


async def test_each_run_behind_middleware_gets_its_edits_and_objects_but_not_those_of_the_handler(cluster):
    app, connection, seen = Service("mail"), threading.Lock(), []

    @app.middleware
    async def retry(request: Request, call_next: CallNext) -> object:
        request.message["batch"]["tenant"] = "acme"
        request = replace(request, message={**request.message, "context": {"connection": connection}})
        try:
            return await call_next(request)
        except TimeoutError:
            return await call_next(request)

    @app.on("send")
    async def send(request: Request, batch: dict[str, Any], context: Any = None) -> None:
        seen.append((batch["to"].pop(), batch["tenant"], context["connection"]))
        if len(seen) == 1:
            raise TimeoutError

    [one] = await cluster.start(1, app)
    await one.node.call(send, None, {"to": ["ada", "bob"]})
    assert seen == [("bob", "acme", connection)] * 2


@pytest.mark.parametrize("way", ["call", "step"])
async def test_each_try_of_a_workflow_gets_the_list_as_it_was_passed(cluster, way):
    books, meters, tries = Service("books"), Workflows("meters"), []

    def fail_once(items):
        tries.append([*items])
        if len(tries) == 1:
            raise TimeoutError

    @books.on("book", idempotent=True)
    async def book(request: Request, items: list[int]) -> None:
        fail_once(items)

    async def send(step: Step, items: list[int]) -> None:
        fail_once(items)

    @meters.workflow("meter")
    async def meter(run: WorkflowRun) -> None:
        batch = [1]

        async def collect():
            await run.sleep(0.2)
            batch.append(2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(collect)
            await (run.call(book, "ada", batch) if way == "call" else run.step(send, batch))

    [one] = await cluster.start(1, books, meters)
    await meter.start(one.node, "m")
    await meter.result(one.node, "m")
    assert tries == [[1], [1]]


async def test_a_workflow_with_one_task_copies_no_argument(cluster):
    chats, passed, received = Workflows("chats"), [], []

    async def reply(step: Step, history: list[str]) -> None:
        received.append(history)

    @chats.workflow("chat")
    async def chat(run: WorkflowRun) -> None:
        passed.append(["hello"])
        await run.step(reply, passed[-1])

    [one] = await cluster.start(1, chats)
    await chat.start(one.node, "c")
    await chat.result(one.node, "c")
    assert any(history is received[0] for history in passed)


async def test_a_cached_value_stays_as_it_was_loaded(cluster):
    table = {"ada": [1]}

    async def load(key: str) -> list[int]:
        return table[key]

    cache = Cache("cache", list[int], load=load, fresh_for=60)
    [one] = await cluster.start(1, cache)
    await cache.get(one.node, "ada")
    table["ada"].append(2)
    assert await cache.get(one.node, "ada") == [1]


def digest(password):
    return hashlib.sha256(password.encode()).hexdigest()


@dataclass
class Login:
    name: str
    password: str = ""

    def __post_init__(self):
        self.name = self.name.lower()
        self.password = self.password and digest(self.password)


@pytest.mark.parametrize("hint", [list[Login], Annotated[list[Login], Stored]], ids=["argument", "stored"])
async def test_a_plain_message_is_refused_if_a_dataclass_may_have_to_convert_it(cluster, hint):
    app = Service("users")
    model = create_model("Login", password=Annotated[str, AfterValidator(digest)])

    @app.on("join")
    async def join(request: Request, logins: hint) -> str:
        return logins[0].password or logins[0].name

    @app.on("join_model")
    async def join_model(request: Request, login: model) -> str:
        return login.password

    [caller] = await cluster.start(1)
    await cluster.start(1, app)
    await cluster.settled()
    node = caller.node
    with pytest.raises(InvalidRequest, match=r"logins\[0\].password.* Login in a typed call"):
        await node.request({"ns": "users", "cmd": "join", "logins": [{"name": "a", "password": "tulip"}]})
    assert await node.call(join, None, [Login("a", "tulip")]) == digest("tulip")
    assert await node.request({"ns": "users", "cmd": "join", "logins": [{"name": "Ada"}]}) == "ada"
    assert await node.request({"ns": "users", "cmd": "join_model", "login": {"password": "tulip"}}) == digest("tulip")


class Password(RootModel[Annotated[str, AfterValidator(digest)]]):
    pass


class Email(RootModel[Annotated[str, AfterValidator(str.lower)]]):
    pass


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_a_plain_message_without_a_map_is_refused_if_a_root_model_may_have_to_convert_it(cluster, has_middleware):
    app, store, flows = Service("users"), KeyValue("hashes", Password, replicas=0), Workflows("flows")
    if has_middleware:

        @app.middleware
        async def pass_on(request, call_next):
            return await call_next(request)

    @app.on("join", idempotent=True)
    async def join(request: Request, email: Email, one: Password | None = None, more: list[Password] = ()) -> list[str]:
        return [each.root for each in (email, one, *more) if each is not None]

    @flows.workflow("invite")
    async def invite(run: WorkflowRun, password: Password) -> list[str]:
        return await run.call(join, None, Email("Ada@x"), password)

    [caller] = await cluster.start(1)
    [owner] = await cluster.start(1, app, store, flows)
    await cluster.settled()
    plain = {"ns": "users", "cmd": "join", "email": "Ada@x"}
    right = ["ada@x", digest("tulip")]
    for node in caller.node, owner.node:
        for clear in {"one": "tulip"}, {"more": ["tulip"]}:
            with pytest.raises(InvalidRequest, match="Password in a typed call"):
                await node.request(plain | clear)
        assert await node.request(plain) == ["ada@x"]
        assert await node.call(join, None, Email("Ada@x"), Password("tulip")) == right
        assert await node.call(join, None, Email("Ada@x"), more=[Password("tulip")]) == right
        await store.put(node, "ada", Password("tulip"))
        await store.put_many(node, {"bob": Password("tulip")})
        assert await store.get_many(node, ["ada", "bob"]) == dict.fromkeys(["ada", "bob"], Password("tulip"))
        await invite.start(node, node.name, Password("tulip"))
        assert await invite.result(node, node.name) == right


async def test_a_plain_message_may_have_a_nan_that_its_dataclass_rounds(cluster):
    app = Service("meters")

    @dataclass
    class Reading:
        value: float

        def __post_init__(self):
            self.value = round(self.value, 2)

    @app.on("report")
    async def report(request: Request, reading: Reading) -> str:
        return str(reading.value)

    [one] = await cluster.start(1, app)
    assert await one.node.request({"ns": "meters", "cmd": "report", "reading": {"value": float("nan")}}) == "nan"


@pytest.mark.parametrize("shared", [False, True])
async def test_a_random_default_of_a_new_field_is_saved_before_a_read_answers_with_it(cluster, caplog, shared):
    def program(*more):
        app = Service("users")
        users = app.own_keys(make_dataclass("User", [("name", str, ""), *more]), durable=True)

        @app.on("join", once=True)
        async def join(request: Request) -> None:
            users.of(request).state.name = "ada"

        @app.on("show", idempotent=True, shared=shared)
        async def show(request: Request) -> UUID:
            return users.of(request).state.token

        return app, join, show

    app, join, _ = program()
    [one] = await cluster.start(1, app)
    await one.node.call(join, "k")
    await one.drain()
    app, _, show = program(("token", UUID, field(default_factory=uuid4)))
    [one] = await cluster.start(1, app)
    first = await one.node.call(show, "k")
    one.crash()
    await one.restart()
    assert await one.node.call(show, "k") == first
    assert "field.drawn" not in [getattr(record, "event", "") for record in caplog.records]


@pytest.mark.parametrize("place", ["memory", "durable", "record"])
async def test_an_old_node_that_copies_a_model_keeps_the_new_key_of_its_typed_dicts(cluster, place):
    def program(**new_keys):
        line = TypedDict("Line", {"item": str, **new_keys})
        cart = create_model("Cart", lines=(list[line], []), shelves=(dict[tuple[int, int], line], {}), views=(int, 0))
        app = Service("carts")
        carts = app.own_keys(cart, durable=place != "memory")
        records = carts.records("saved", cart) if place == "record" else None

        @app.on("view", once=place != "memory", cancellable=place != "memory" or None)
        async def view(request: Request, add: dict[str, Any] | None = None) -> str:
            own = carts.of(request)
            held = (records and await records.of(request).get(1)) or own.state
            held = (
                cart(lines=[add], shelves={(1, 2): add}) if add else held.model_copy(update={"views": held.views + 1})
            )
            if records:
                records.of(request).put(1, held)
            else:
                own.state = held
            return str([*held.lines, *held.shelves.values()])

        return app, view

    new, old, line = program(discount=NotRequired[int]), program(), {"item": "tea", "discount": 20}
    [last] = await cluster.start(1, new[0])
    await last.node.call(new[1], "k", line)
    for (app, view), seen in (old, {"item": "tea"}), (new, line):
        [one] = await cluster.start(1, app)
        await cluster.settled()
        await last.drain()
        last = one
        for _ in range(2):
            assert await one.node.call(view, "k") == str([seen, seen])
