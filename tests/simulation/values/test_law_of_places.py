"""In each place, each kind of value comes back the same, or is refused when it is written.

A *cell* is a kind of value, the class that holds it, and a place. The two tables list each cell that is not the same.
"""

import random
from dataclasses import field, make_dataclass
from itertools import chain, product
from pathlib import Path

import httpx
import pytest
import trio
from fastapi import FastAPI

from swimring import ConfigError, HandlerFailed, Request, Serializer, Service, SwimringError, asgi
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.values.kinds import HOLDERS, KINDS, hold, portrait

pytestmark = [pytest.mark.loses_data_on_purpose, pytest.mark.crashes_on_purpose]

PLACES = ("argument", "result", "state", "replica", "json", "step")
_NOT_IN_MODELS = ("converted tuple", "converted tuple in a member", "private field of attrs", "set in a Collection")
PAIRS = [(kind, holder) for kind, holder in product(KINDS, HOLDERS) if holder != "model" or kind not in _NOT_IN_MODELS]
ALONE, MODEL, JSON = ["alone"], ["model"], ["json"]
_ZONED = ["zoned datetime", "repeated hour", "skipped hour", "several zones", "zones in a map", "zones in a set"]

DIFFERENT = {
    "In a state, an instance of an undeclared subclass": [
        (["subclass that equals its base"], HOLDERS, ["argument", "result", "json"])
    ],
    "keeps its `ZoneInfo` only if it is a field of a class": [
        ([*_ZONED, "zone in a named tuple"], ALONE, ["result", "step"])
    ],
    "a `datetime` in `Any`, or as the key of a dict": [
        (["zone in Any"], HOLDERS, ["result", "state", "replica", "json", "step"]),
        (["zoned key"], HOLDERS, ["result", "state", "replica", "step"]),
    ],
    "a tuple in `Any` or in a `Sequence`": [(["tuple in Any", "tuple in a Sequence"], HOLDERS, PLACES)],
    "whose annotation also allows text": [
        (["bytes or text", "uuid or text", "decimal in an extra field"], HOLDERS, JSON)
    ],
    "that a web client sends back": [(["secret", "private attribute", "enum values"], HOLDERS, JSON)],
    "in a web route whose annotation has a pydantic model": [
        (["date or datetime", "deque", "nested deque", "zoned time"], MODEL, JSON)
    ],
}
"""The kinds, holders and places of the cells that break the law, by the words with which the reference states them."""
REFUSED = [
    (["subclass that equals its base"], HOLDERS, ["state", "replica", "step"]),
    (["key in the repeated hour", "set in a Collection"], HOLDERS, PLACES),
    (["tuple in a bare set", "nested tuples in a set", "tuple in a member"], HOLDERS, ["argument", "json"]),
    (["untagged union with defaults"], MODEL, ["argument"]),
    (["infinity", "nan"], HOLDERS, JSON),
    (["strict model"], ["alone", "dataclass", "hook", "model"], JSON),
    (["bytes", "enum of decimals", "enum key", "object key", "optional key", "tuple key"], MODEL, JSON),
    (["zone behind a tuple key"], MODEL, JSON),
]
"""These keep the law. They are listed because a codec that refuses everything would keep it too."""


def expected(kind, holder, place):
    for verdict, rows in ("differs", chain(*DIFFERENT.values())), ("refused", REFUSED):
        if any(kind in kinds and holder in holders and place in places for kinds, holders, places in rows):
            return verdict
    return "same"


class Trip:
    """The handlers and the workflow that take one value through all places."""

    def __init__(self, kind, holder):
        self.kind, self.holder = kind, holder
        self.hint, self.value = hold(holder, *KINDS[kind])
        self.verdicts = {}

    def declare(self, name, calls, flows, go_on):
        async def take(request, value):
            self.taken = value

        async def give(request):
            return self.value

        async def make(step):
            return self.value

        async def flow(run: WorkflowRun) -> None:
            outcome = await run.step(make)
            await run.wait(go_on)
            self.judge("step", outcome)

        take.__annotations__ = {"request": Request, "value": self.hint, "return": None}
        give.__annotations__ = {"request": Request, "return": self.hint}
        make.__annotations__ = {"step": Step, "return": self.hint}
        take.__name__, give.__name__ = f"take_{name}", f"give_{name}"
        self.name = name
        self.take = calls.on(take.__name__)(take)
        self.give = calls.on(give.__name__)(give)
        self.flow = flows.workflow(name)(flow)

    def judge(self, place, back):
        zones = place not in ("argument", "json")  # no argument keeps one, as the reference says
        self.verdicts[place] = "same" if portrait(back, zones=zones) == portrait(self.value, zones=zones) else "differs"

    async def call(self, node):
        try:
            await node.call(self.take, "k", self.value)
        except SwimringError:
            self.verdicts["argument"] = "refused"
        else:
            self.judge("argument", self.taken)
        try:
            self.judge("result", await node.call(self.give, "k"))
        except HandlerFailed:
            self.verdicts["result"] = "refused"

    async def post(self, http):
        answer = await http.post(f"/calls/give_{self.name}?key=k")
        if answer.is_error:
            self.verdicts["json"] = "refused"
            return
        body = f'{{"value": {answer.text}}}'
        back = await http.post(
            f"/calls/take_{self.name}?key=k", content=body, headers={"content-type": "application/json"}
        )
        if back.is_error:
            self.verdicts["json"] = "refused"
        else:
            self.judge("json", self.taken)


def keeper(place, trips, **options):
    """Return a service whose state has a field for each trip, with a handler that fills one and one that judges it."""
    app = Service(place)
    fields = [(trip.name, list[trip.hint], field(default_factory=list)) for trip in trips]
    keys = app.own_keys(make_dataclass("Shelf", fields), **{"replicas": 0} | options)

    @app.on("put", once=True)
    async def put(request: Request, number: int) -> None:
        getattr(keys.of(request).state, trips[number].name).append(trips[number].value)

    @app.on("judge", idempotent=True)
    async def judge(request: Request, number: int) -> None:
        [back] = getattr(keys.of(request).state, trips[number].name)
        trips[number].judge(place, back)

    return app, put, judge


async def travel(trips):
    calls, flows = Service("calls"), Workflows("flows")
    go_on = flows.signal("go_on", bool)
    for number, trip in enumerate(trips):
        trip.declare(f"trip{number}", calls, flows, go_on)
    keepers = {"state": keeper("state", trips, durable=True), "replica": keeper("replica", trips, replicas=1)}
    web = FastAPI(lifespan=asgi.lifespan(calls))
    web.include_router(asgi.routes(*(handler for trip in trips for handler in (trip.take, trip.give)), any_key=True))
    async with open_sim_cluster() as cluster:
        [caller] = await cluster.start(1)
        servers = await cluster.start(2, calls, flows, *(app for app, _put, _judge in keepers.values()), web=web)
        await cluster.settled()
        node = caller.node
        async with httpx.AsyncClient(
            base_url=f"http://{servers[0].web_address}", trust_env=False, verify=False
        ) as http:
            for trip in trips:
                await trip.call(node)
                await trip.post(http)
                await trip.flow.start(node, trip.name)
        for (place, (_app, put, _judge)), (number, trip) in product(keepers.items(), enumerate(trips)):
            try:
                await node.call(put, trip.name, number)
            except SwimringError:
                trip.verdicts[place] = "refused"
        await trio.sleep(3)
        for server in servers:  # afterwards each state and each outcome comes from its bytes
            server.crash()
            await trio.sleep(15)
            await server.restart()
            await cluster.settled()
            await trio.sleep(15)
        for (place, (_app, _put, judge)), (number, trip) in product(keepers.items(), enumerate(trips)):
            if place not in trip.verdicts:
                await node.call(judge, trip.name, number)
        for trip in trips:
            await go_on.send(node, trip.name, True)
        await trio.sleep(3)
        for trip in trips:
            if "step" not in trip.verdicts:
                assert "its result cannot be stored" in (await flows.status(node, trip.name)).problem
                trip.verdicts["step"] = "refused"


def verdicts_of(pairs):
    trips, found = [], {}
    for kind, holder in pairs:
        trip = Trip(kind, holder)
        try:
            Serializer(trip.hint)
        except ConfigError:
            trip.verdicts = dict.fromkeys(PLACES, "refused")
        else:
            trips.append(trip)
        found[kind, holder] = trip.verdicts
    run_simulation(travel, trips, seed=1)
    return {(*pair, place): verdicts[place] for pair, verdicts in found.items() for place in PLACES}


@pytest.mark.parametrize("part", ["sample", *(pytest.param(holder, marks=pytest.mark.release) for holder in HOLDERS)])
def test_the_cells_keep_the_law(part):
    pairs = random.Random(0).sample(PAIRS, 25) if part == "sample" else [pair for pair in PAIRS if pair[1] == part]
    assert {cell: verdict for cell, verdict in verdicts_of(pairs).items() if verdict != expected(*cell)} == {}


@pytest.mark.quick
@pytest.mark.parametrize("words", DIFFERENT)
def test_the_reference_states_each_kind_of_difference_once(words):
    assert (Path(__file__).parents[3] / "docs/reference/services.md").read_text(encoding="utf-8").count(words) == 1
