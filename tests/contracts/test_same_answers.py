"""One drawn sequence of public operations gives the same answers on each storage, also with extreme times and values.

It is a differential test, with the simulated storage as the reference. Each stage of the sequence runs on a new node,
so its answers come from what the database has stored, and not from the memory of open keys.
"""

import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cache

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.testing import SimulatedDatabase
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.mongo_servers import ON_MONGODB, run_mongodb

pytestmark = pytest.mark.slow

STAGES, STEPS = 4, 50
KINDS = [*["write", "edit"] * 2, "delete", "future", "past", "page", "get_many", "list", "count", "find", "read"]
FIRST_DAY, LAST_DAY = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
KEYS = [
    "a",
    "A",
    "a ",
    "a\0",
    "a%",
    "$a.b",
    "\xe9",
    "\U0010ffff",
    b"\xff",
    b"\xff\xff\0",
    random.Random(0).randbytes(1_024),
]
PREFIXES = ["", "a", "a%", "_", "$", b"\xc3", b"\xff"]
TEXTS = ["", "\0", "a", "B", "a\0b", "'\\\"", "$gt", "\uffff", "\U0001f600", "x" * 128]
FIELDS = {
    "text": [*TEXTS, "x" * 129, "x" * 5_000],
    "whole": [0, -1, 2**53 + 1, 2**63, -(2**63), 2**64 - 1],
    "real": [0.0, -0.0, 5e-324, 0.1, -1.7e308, 1.7e308],
    "exact": [Decimal(0), Decimal("1.10"), Decimal("1e-300"), Decimal("-1e300")],
    "moment": [FIRST_DAY, datetime(1969, 12, 31, 23, 59, 59, 999_999, tzinfo=UTC), LAST_DAY],
}
IDS = [-(2**63), -1, 0, 1, 2**31, 2**63 - 1, *TEXTS, random.Random(0).randbytes(512).hex()]
SIZES = [0, 0, 1, 1, 3_000, 3_000, 300_000]
PAST = [0.0, 5e-324, FIRST_DAY, datetime(1970, 1, 1, tzinfo=UTC)]
FUTURE = [2.0**31, 1e11, timedelta.max.total_seconds(), 1.7e308, LAST_DAY]


@dataclass
class Thing:
    text: str = ""
    whole: int = 0
    real: float = 0.0
    exact: Decimal = Decimal(0)
    moment: datetime = LAST_DAY
    rings: int = 0


app = Service("things")
things = app.own_keys(Thing, durable=True, find_by=list(FIELDS), forget_after=1e300)
parts = things.records("parts", bytes)
rung = trio.Semaphore(0)


@app.on("write", once=True)
async def write(request: Request, thing: Thing) -> None:
    things.of(request).state = thing


@app.on("read", idempotent=True)
async def read(request: Request) -> tuple[Thing, int]:
    return request.own.view, parts.of(request).last_id


@app.on("delete", once=True, cancellable=True)
async def delete(request: Request) -> None:
    await request.own.delete()


@app.on("edit", once=True)
async def edit(request: Request, sizes: list[tuple[int | str, int | None]]) -> None:
    for name, size in sizes:
        if size is None:
            parts.of(request).delete(name)
        else:
            parts.of(request).put(name, bytes(size))


@app.on("page", idempotent=True, shared=True)
async def page(request: Request, after: int | str | None, limit: int, reverse: bool) -> list[tuple[int | str, int]]:
    found = await parts.of(request).page(after=after, limit=limit, reverse=reverse)
    return [(one.id, len(one.value)) for one in found]


@app.on("get_many", idempotent=True, shared=True)
async def get_many(request: Request, ids: list[int | str]) -> list[tuple[int | str, int]]:
    return [(name, len(value)) for name, value in (await parts.of(request).get_many(ids)).items()]


@app.on("remind", once=True, cancellable=True)
async def remind(request: Request, name: str, when: datetime | float) -> None:
    await request.own.remind(name, **{"at" if isinstance(when, datetime) else "after": when})


@things.on_reminder("past", once=False)
@things.on_reminder("future", once=False)
async def ring(request: Request, _reminder: Reminder) -> None:
    request.own.state.rings += 1
    rung.release()


async def take_step(node, kind, key, rng):
    """Draw the arguments of one operation, and return its answer."""
    field = rng.choice(list(FIELDS))
    value = rng.choice(FIELDS[field])
    limit = rng.choice([1, 3, 1_000])
    match kind:
        case "write":
            await node.call(write, key, Thing(**{name: rng.choice(values) for name, values in FIELDS.items()}))
        case "delete":
            await node.call(delete, key)
        case "edit":
            await node.call(edit, key, [(name, rng.choice([None, *SIZES])) for name in rng.sample(IDS, 5)])
        case "future":
            await node.call(remind, key, kind, rng.choice(FUTURE))
        case "past":
            await node.call(remind, key, kind, rng.choice(PAST))
            await rung.acquire()
        case "page":
            return await node.call(page, key, rng.choice([None, None, *IDS]), limit, rng.random() < 0.5)
        case "get_many":
            return await node.call(get_many, key, rng.sample(IDS, 8))
        case "list":
            return [one async for one in node.keys(things, prefix=rng.choice(PREFIXES))]
        case "count":
            return await node.count(things, {field: value})
        case "find":
            bound = {rng.choice(["start", "stop"]): value[:128] if field == "text" else value}
            return await find_all(node, order=rng.choice([field, f"-{field}"]), limit=limit, **bound)
    return await node.call(read, key)


async def find_all(node, **search):
    pages = [await node.find(things, **search)]
    while pages[-1].after is not None:
        pages.append(await node.find(things, after=pages[-1].after, **search))
    return [item for page in pages for item in page.states.items()]


async def answers_of(connect, seed):
    rng = random.Random(seed)
    keys = rng.sample(KEYS, 6)
    answers = []
    for stage in range(STAGES):
        async with open_nodes(1, app, storage=connect(), cluster=f"same{seed}", name=f"n{stage}") as (node,):
            for kind in rng.choices(KINDS, k=STEPS):
                key = rng.choice(keys)
                answers.append((stage, kind, key, repr(await take_step(node, kind, key, rng))))
    return answers


@cache
def expected_answers(seed):
    database = SimulatedDatabase(seed)
    return trio.run(answers_of, lambda: database.connect("n"), seed)


@pytest.fixture(scope="module", params=["sqlite", "postgresql", pytest.param("mongodb", marks=ON_MONGODB)])
def location(request, tmp_path_factory):
    if request.param == "sqlite":
        yield tmp_path_factory.mktemp("same") / "things.sqlite"
    elif request.param == "postgresql":
        yield request.getfixturevalue("postgres").url()
    else:
        with run_mongodb() as servers:
            servers.initiate("a", servers.add_set("a"))
            yield servers.url(at="a0")


@pytest.mark.costly
def test_a_database_answers_as_the_simulated_one_does(location, seed):
    assert trio.run(answers_of, lambda: location, seed) == expected_answers(seed)
