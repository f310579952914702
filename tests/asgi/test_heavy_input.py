"""Input of very many small values: it is converted in a worker thread, unless that would run code of the program.

The real clock decides what is heavy. These tests set the thresholds instead, so that no result depends on a time.
"""

import asyncio
import json
import math
import threading
from collections import defaultdict
from contextlib import asynccontextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, ClassVar

import pytest
import trio
from fastapi import Depends, FastAPI
from pydantic import BaseModel

from swimring import Channel, Rate, Request, Service, asgi, open_node
from swimring.asgi.generated_routes import heavy_input
from swimring.calls.one_call import outgoing_call
from swimring.codec.values import containers
from swimring.node.requests import request_handler
from swimring.observe.metrics import Metrics
from swimring.rpc.incoming import inbound_calls
from tests.support.simulation.simulated_nodes import simulated
from tests.support.web.asgi_program import running_program

pytestmark = [pytest.mark.slow, pytest.mark.loses_data_on_purpose]  # most routes are open to every visitor


@dataclass
class Point:
    x: float


class Model(BaseModel):
    x: float


@dataclass
class Noting(Point):
    threads: ClassVar[set] = set()

    def __post_init__(self):
        self.threads.add(threading.current_thread())


@dataclass
class TooMany(Exception):
    most: int


def make_service(*, middleware=False):
    service = Service("shop", errors=[TooMany])
    totals = service.own_keys(int, replicas=0)
    for name, kind in {"points": Point, "models": Model, "noting": Noting, "prices": Decimal, "any": Any}.items():

        @service.on(name, idempotent=True)
        async def echo(request: Request, value: list[kind]) -> list[kind]:
            return value

    @service.on("add", once=True)
    async def add(request: Request, value: list[Point], user: str) -> str:
        if len(value) > 2:
            raise TooMany(2)
        totals.of(request).state += len(value)
        return f"{user} {totals.of(request).state}"

    @service.on("rarely", rate=Rate(1e-6, burst=1))
    async def rarely(request: Request, value: int) -> None: ...

    @service.on("talk")
    async def talk(channel: Channel[list[Point], int]) -> None:
        async for points in channel:
            await channel.send(len(points))

    if middleware:

        @service.middleware
        async def refuse(request, call_next):
            if request.key == "secret":
                raise PermissionError("no")
            return await call_next(request)

    return service


@asynccontextmanager
async def served(service, **settings):
    program = FastAPI(lifespan=asgi.lifespan(service, **settings or {"listen": "127.0.0.1:0", "expect": 1}))
    given = {"user": lambda: "ada"}
    program.include_router(asgi.routes(service, given=given, any_key=True), dependencies=[Depends(given["user"])])
    async with running_program(program) as web:
        yield web


@pytest.fixture
def weigh(monkeypatch):
    """A function that sets the seconds of parsing above which input of any size is heavy."""

    def set_threshold(seconds):
        for module in heavy_input, request_handler:
            monkeypatch.setattr(module, "_LARGE", 0)
            monkeypatch.setattr(module, "_SLOW", seconds)

    return set_threshold


@pytest.fixture
def stages(monkeypatch):
    """For each conversion of the list `POINTS`, whether it ran in a worker thread: by "convert" and "encode"."""
    found, loop = defaultdict(list), threading.current_thread()

    def noting(stage, function):
        def note(value, *more):
            if len(value.get("value", ()) if stage == "encode" else value) == len(POINTS):
                found[stage].append(threading.current_thread() is not loop)
            return function(value, *more)

        return note

    monkeypatch.setattr(containers, "_convert_items", noting("convert", containers._convert_items))
    monkeypatch.setattr(outgoing_call, "encode_fields", noting("encode", outgoing_call.encode_fields))
    return found


POINTS = [{"x": 1}] * 137  # the int has to be converted, so a route cannot pass these on as exact


async def test_each_stage_of_a_heavy_body_runs_in_a_thread(weigh, stages):
    async with served(make_service()) as web:
        for seconds, in_thread in (math.inf, False), (-1, True):
            weigh(seconds)
            stages.clear()
            assert (await web.post("/shop/points", {"value": POINTS})).json == POINTS
            # The route reads and writes, and the node of the handler reads. Those of the result follow.
            assert stages["convert"][:3] == [in_thread] * 3
            assert stages["encode"] == ([True] if in_thread else [])  # an ordinary call packs while it converts


@pytest.mark.parametrize("middleware", [False, True])
async def test_the_result_of_a_heavy_call_is_packed_in_one_pass_unless_middleware_sees_it(
    weigh, monkeypatch, middleware
):
    packed, original = [], inbound_calls.pack_typed
    monkeypatch.setattr(inbound_calls, "pack_typed", lambda value: packed.append(value) or original(value))
    async with served(make_service(middleware=middleware)) as web:
        weigh(-1)
        assert (await web.post("/shop/prices", {"value": ["1.50"]})).json == ["1.50"]
    assert ([Decimal("1.50")] in packed) is not middleware


@pytest.mark.parametrize("seconds", [math.inf, -1], ids=["light", "heavy"])
async def test_a_result_that_the_route_cannot_read_counts_as_a_fault(weigh, seconds):
    weigh(seconds)
    contract, metrics = Service("shop", contract=True), Metrics()

    @contract.on("points", idempotent=True)
    async def points(request: Request, value: list[Point]) -> int: ...

    program = FastAPI(lifespan=asgi.lifespan(make_service(), listen="127.0.0.1:0", expect=1, instruments=[metrics]))
    program.include_router(asgi.routes(contract, any_key=True))
    async with running_program(program) as web:
        assert (await web.post("/shop/points", {"value": POINTS})).status == 500
    assert b'errors_total{code="InvalidResult",kind="fault",service="shop",side="client"} 1.0' in metrics.text()


async def test_a_heavy_message_of_a_websocket_is_read_in_a_thread(weigh, stages):
    weigh(-1)
    async with served(make_service()) as web, web.connect("WS", "/shop/talk") as socket:
        stages.clear()
        await socket.send({"item": POINTS})
        assert (await socket.receive(), stages["convert"][0]) == ({"item": 137}, True)
        await socket.send({"item": [{}]})
        assert (await socket.receive())["problem"]["status"] == 400


async def test_code_of_the_program_stays_on_the_event_loop(weigh, stages):
    weigh(-1)
    async with served(make_service()) as web:
        stages.clear()
        assert (await web.post("/shop/noting", {"value": POINTS})).json == POINTS
    assert Noting.threads == {threading.current_thread()}
    assert (any(stages["convert"]), stages["encode"]) == (False, [True])


REQUESTS = [
    ("points", {"value": POINTS}),
    ("points", {"value": [{"x": 1.5}] * 137}),
    ("points", {"value": [{"x": 1}, {"x": "a"}]}),
    ("points", {"value": [], "other": 1}),
    ("points", {}),
    ("points?other=1", {"value": []}),
    ("points?key=secret", {"value": []}),
    ("models", {"value": [{"x": 1.5}]}),
    ("models", {"value": [{}, 1] * 30}),
    ("models", {"value": [{"x": "NaN"}]}),
    ("prices", b'{"value": [1.123456789012345678901, 2]}'),
    ("any", b'{"value": ["\\ud800"]}'),
    ("any", {"value": [], **dict.fromkeys(["\ud800", *map(str, range(30))], 1)}),
    ("add", {"value": []}),
    ("add?key=k", {"value": POINTS}),
    ("add?key=k", {"value": [], "user": "bob"}),
    ("add?key=k", {"value": [{"x": 1.5}] * 2}),
    ("add?key=k", {"value": [{"x": 1.5}] * 2}),
    ("add?key=k", {"value": POINTS[:1]}),
    ("rarely", {"value": 1}),
]


@pytest.mark.slow
@pytest.mark.parametrize("middleware", [False, True])
async def test_a_heavy_body_gets_the_answer_of_a_light_one(weigh, middleware):
    answers = []
    for seconds in math.inf, -1:
        weigh(seconds)
        async with served(make_service(middleware=middleware)) as web:
            for path, content in REQUESTS:
                headers = {"idempotency_key": str(len(content["value"]))} if path.startswith("add") else {}
                answer = await web.post(f"/shop/{path}", content, **headers)
                answers.append((path, answer.status, answer.json))
            assert (await web.post("/shop/rarely", {"value": 1})).status == 429
    light, heavy = answers[: len(REQUESTS)], answers[len(REQUESTS) :]
    assert heavy == light
    assert {status for _, status, _ in heavy} == {200, 400, 409, 422, *[403] * middleware}
    assert [answer for _, _, answer in heavy[-4:-1]] == ["ada 2", "ada 2", "ada 3"]


async def test_only_a_few_heavy_texts_are_parsed_while_the_others_wait(weigh):
    parsed, counts = set(), []

    async def request(number):
        await heavy_input.parse("{}")
        parsed.add(number)
        for _ in range(3):
            counts.append(len(parsed))
            await heavy_input.convert(dict, runs_program_code=number % 2)
        parsed.remove(number)

    weigh(-1)
    async with trio.open_nursery() as nursery:
        for number in range(40):
            nursery.start_soon(request, number)
    assert max(counts) <= 8


async def test_a_node_reads_heavy_messages_itself_while_too_many_wait_for_the_thread(weigh, stages, monkeypatch):
    weigh(-1)
    monkeypatch.setattr(request_handler, "_MOST_WAITING", 0)
    async with served(make_service()) as web:
        assert (await web.post("/shop/points", {"value": POINTS})).json == POINTS
    assert stages["convert"][:3] == [True, True, False]


@pytest.mark.parametrize(
    ("kind", "module", "stage"), [(Noting, inbound_calls, "decode_fields"), (Point, containers, "_convert_items")]
)
async def test_a_call_that_is_cancelled_while_the_thread_reads_it_does_not_begin(
    weigh, monkeypatch, kind, module, stage
):
    service, begun = Service("shop"), []
    caller, has_arrived = trio.CancelScope(), threading.Event()
    read, cancel, loop = getattr(module, stage), inbound_calls.IncomingCall.cancel, threading.current_thread()

    @service.on("put")
    async def put(request: Request, name: str, value: list[kind], padding: bytes) -> None:
        begun.append(name)

    def read_until_cancelled(*arguments):
        if threading.current_thread() is not loop and not has_arrived.is_set():
            trio.from_thread.run_sync(caller.cancel)
            has_arrived.wait()
        return read(*arguments)

    def note_cancel(call, **options):
        cancel(call, **options)
        has_arrived.set()

    weigh(-1)
    monkeypatch.setattr(module, stage, read_until_cancelled)
    monkeypatch.setattr(inbound_calls.IncomingCall, "cancel", note_cancel)
    fields = {"value": [kind(1)], "padding": bytes(100_000)}  # a small message is decoded on its arrival
    async with open_node(service, listen="127.0.0.1:0", expect=1) as node:
        with caller:
            await node.call(put, "key", "given up", **fields)
        await node.call(put, "key", "later", **fields)
    assert begun == ["later"]


async def test_a_predicate_of_a_pattern_stays_on_the_event_loop(weigh):
    service, threads = Service("shop"), set()

    def is_wanted(value):
        threads.add(threading.current_thread())
        return True

    @service.on({"cmd": "count", "value": is_wanted})
    async def count(request: Request, value: list[Point]) -> int:
        return len(value)

    weigh(-1)
    async with open_node(service, listen="127.0.0.1:0", expect=1) as node:
        assert await node.request({"ns": "shop", "cmd": "count", "value": POINTS}) == len(POINTS)
    assert threads == {threading.current_thread()}


def test_the_thread_works_under_asyncio(weigh):
    async def read():
        content = await heavy_input.parse('{"a": 1}')
        return type(content), await heavy_input.convert(threading.current_thread, runs_program_code=False)

    weigh(-1)
    kind, thread = asyncio.run(read())
    assert (kind, thread is threading.current_thread()) == (heavy_input.HeavyObject, False)


@simulated
async def test_nothing_is_heavy_in_a_simulation(network, weigh, stages):
    weigh(1e-9)
    async with served(make_service(), cluster="test", network=network.at("a"), host=network.host("a")) as web:
        assert (await web.post("/shop/points", json.dumps({"value": POINTS}).encode())).json == POINTS
    assert {*stages["convert"], *stages["encode"]} == {False}
