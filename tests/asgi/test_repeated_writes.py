"""A repeated request gets the same name in every web process, and a page repeats it only while that name counts."""

import json
import shutil
import subprocess
from dataclasses import dataclass
from importlib.resources import files
from typing import Annotated, Any

import attrs
import pydantic
import pytest
import trio
from fastapi import FastAPI, Header

from swimring import Request, Service, asgi
from swimring.asgi.generated_routes.result_route import ResultRoute
from swimring.asgi.program_state import publish
from swimring.recipes import Topics
from swimring.state.deduplication import table
from tests.support.web.asgi_program import RunningProgram

pytestmark = pytest.mark.slow


class User(pydantic.BaseModel):
    name: str
    roles: set[str] = set()
    teams: list[str] = []
    token: pydantic.SecretStr = pydantic.SecretStr("")


class Member(pydantic.BaseModel):
    groups: set[int]


@dataclass
class Account:
    groups: dict[str, set[int]]


@attrs.define
class Staff:
    groups: set[int] = attrs.field(validator=attrs.validators.instance_of(set))


async def names_of(cluster, hint, *users, parameter="user"):
    """Return the name of one request for each user."""
    app, web, left = Service("shop"), FastAPI(), list(users)

    @app.on("name")
    async def name(request: Request, user: hint, idempotency_key: str) -> str:
        return idempotency_key

    @app.on("all")
    async def of_all(request: Request, idempotency_key: str, swimring_given: Any = None) -> str:
        return idempotency_key

    async def signed_in():
        return left.pop(0)

    web.include_router(asgi.routes(app, given={"user": signed_in} if hint else None, any_key=True))
    (one,) = await cluster.start(1, app)
    async with publish(None, one.node) as state:
        url = "/shop/name" if parameter == "user" else "/shop/all"
        return [(await RunningProgram(web, state).post(url, idempotency_key="1")).json for _ in users]


@pytest.mark.parametrize("parameter", ["user", "swimring_given"])
@pytest.mark.parametrize(
    ("hint", "make"),
    [
        (set[int], set),
        (Member, lambda ids: Member(groups=ids)),
        (Account, lambda ids: Account({"a": set(ids)})),
        (Staff, lambda ids: Staff(set(ids))),
    ],
)
async def test_the_order_of_a_set_in_the_user_does_not_count(cluster, hint, make, parameter):
    first, second = [0, 8], [8, 0]
    assert list(set(first)) != list(set(second))  # they collide, so the first one added comes first
    one, same, other = await names_of(cluster, hint, make(first), make(second), make([0, 9]), parameter=parameter)
    assert one == same != other


@pytest.mark.parametrize(
    ("hint", "user", "parameter", "name"),
    [
        (str, "ada", "user", "13be99"),
        (dict[str, Any], {"sub": "ada", "groups": ["b", "a"]}, "user", "c3b35f"),
        (User, User(name="ada", roles={"admin"}, teams=["b", "a"], token="t"), "user", "39a6b4"),
        (None, None, "swimring_given", "f50ac2"),
    ],
)
async def test_other_requests_have_the_names_of_release_0_13(cluster, hint, user, parameter, name):
    (found,) = await names_of(cluster, hint, user, parameter=parameter)
    assert found[:6] == name


PAGE = """
if (!globalThis.crypto) globalThis.crypto = (await import("node:crypto")).webcrypto
for (const slept of [1_000, 300_000]) {
  let now = 0, attempts = 0
  Date.now = () => now
  globalThis.setTimeout = (wake) => { now += slept; wake() }
  globalThis.fetch = async () => {
    if (++attempts === 1) throw new TypeError("no network")
    return { ok: true, text: async () => "1" }
  }
  await call("/shop/pay", {}, { once: true }).catch(() => {})
  console.log(attempts)
}
"""


@pytest.mark.skipif(not shutil.which("node"), reason="it needs Node.js")
def test_a_page_that_has_slept_does_not_repeat_its_write():
    script = (files("swimring") / "asgi/generated_routes/live.js").read_text() + PAGE
    attempts = subprocess.check_output(["node", "--input-type=module"], input=script, text=True)
    assert attempts.split() == ["2", "1"]


def places_of_0_16(route, name, sent):
    return [json.dumps([name, sent], sort_keys=True)] if route.fields.given else []


class Till:
    """A sum, by default durable, with a route for signed-in users and one for everybody."""

    def __init__(self, **kept):
        self.app, self.web = Service("till"), FastAPI()
        sums = self.app.own_keys(int, **(kept or {"durable": True}))

        @self.app.on("add", once=True)
        async def add(request: Request, coins: int, user: str = "") -> int:
            if coins < 0:
                raise ValueError("no refunds")
            sums.of(request).state += coins
            return sums.of(request).state

        async def signed_in(x_user: Annotated[str, Header()]) -> str:
            return x_user

        self.web.include_router(asgi.routes(add, given={"user": signed_in}, any_key=True), prefix="/given")
        self.web.include_router(asgi.routes(add, any_key=True), prefix="/open")

    async def add(self, prefix, name, coins, user="ada"):
        """Return the sum, or the status of a refusal."""
        site = RunningProgram(self.web, {})
        answer = await site.post(f"/{prefix}/till/add?key=k", {"coins": coins}, idempotency_key=name, x_user=user)
        return answer.json if answer.status == 200 else answer.status


async def open_till(cluster, **kept):
    till = Till(**kept)
    (front,) = await cluster.start(1)
    await cluster.start(1, till.app)
    await cluster.settled()
    till.web.state.swimring = front.node
    return till


@pytest.mark.parametrize("pause", [0, 3600], ids=["in the table", "in a receipt"])
@pytest.mark.parametrize("prefix", ["given", "open"])
async def test_a_header_that_has_taken_effect_is_refused_with_another_body(cluster, prefix, pause):
    till = await open_till(cluster)
    assert await till.add(prefix, "a", -1) == 400
    assert await till.add(prefix, "a", 1) == 1, "a failed request leaves its header free"
    await trio.sleep(pause)
    assert await till.add(prefix, "b", 10) == 11
    assert [await till.add(prefix, "a", 2), await till.add(prefix, "a", 2, "eve")] == [400, 400]
    assert [await till.add(prefix, "a", 1), await till.add(prefix, "c", 0)] == [1, 11]


@pytest.mark.parametrize("pause", [0, 3600], ids=["in the table", "in a receipt"])
async def test_a_request_that_release_0_16_has_answered_stays_protected(cluster, monkeypatch, pause):
    till = await open_till(cluster)
    with monkeypatch.context() as patched:
        patched.setattr(ResultRoute, "_places_of", places_of_0_16)
        assert [await till.add("given", "a", 1), await till.add("open", "b", 1)] == [1, 2]
    await trio.sleep(pause)
    assert await till.add("open", "c", 10) == 12
    assert [await till.add("given", "a", 1), await till.add("open", "b", 1)] == [1, 2]
    assert await till.add("given", "a", 1, "ada, seen later") == 400
    assert await till.add("open", "d", 0) == 12


@pytest.mark.parametrize("prefix", ["given", "open"])
async def test_a_busy_key_in_memory_refuses_another_body_for_a_minute(cluster, monkeypatch, prefix):
    monkeypatch.setattr(table, "MAX_ANSWERS_BYTES", 500)
    till = await open_till(cluster, replicas=1)
    assert [await till.add(prefix, str(name), 1) for name in range(12)] == [*range(1, 13)]
    first, *_ = await cluster.start(1, till.app)
    await next(one for one in cluster.nodes[1:] if one is not first).drain()
    assert [await till.add(prefix, "0", 1), await till.add(prefix, "0", 2)] == [429, 400]
    assert await till.add(prefix, "new", 0) == 12
    await trio.sleep(62)
    assert await till.add(prefix, "0", 2) == 14


async def test_the_places_of_a_busy_key_take_no_room_from_its_headers(cluster, monkeypatch):
    monkeypatch.setattr(table, "MAX_ANSWERS_BYTES", 500)
    monkeypatch.setattr(table, "MAX_DIGESTS", 10)
    till = await open_till(cluster, replicas=0)
    assert [await till.add("open", str(name), 1) for name in range(14)] == [*range(1, 15)]
    assert await till.add("open", "0", 1) == 429


@pytest.mark.parametrize("first_server", ["0.16", "this release"])
@pytest.mark.parametrize("durable", [False, True])
async def test_a_topic_refuses_a_header_that_has_published_another_payload(cluster, monkeypatch, durable, first_server):
    news, web = Topics("news", str, keep=10, levels=1, durable=durable), FastAPI()
    web.include_router(asgi.routes(news, any_key=True))
    front, _ = await cluster.start(2, news)
    await cluster.settled()
    web.state.swimring = front.node

    async def send(topic, payload, name="1"):
        body = {"topic": topic, "payload": payload}
        return (await RunningProgram(web, {}).post("/news/send", body, idempotency_key=name)).status

    with monkeypatch.context() as patched:
        if first_server == "0.16":
            patched.setattr(ResultRoute, "_places_of", places_of_0_16)
        assert await send("order/1", "paid") == 200
    if first_server != "0.16":
        assert await send("order/1", "paid again") == 400
    assert [await send("order/1", "paid"), await send("order/2", "sent"), await send("order/1", "end", "2")] == [
        200
    ] * 3
    async with news.subscribe(front.node, "order/#", last=10) as messages:
        assert [(await anext(messages)).payload for _ in range(3)] == ["paid", "sent", "end"]
