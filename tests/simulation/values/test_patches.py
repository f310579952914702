"""A model keeps the fields that were set to their defaults, whichever way it takes to a handler."""

from dataclasses import dataclass
from datetime import date
from typing import Annotated

import pytest
import trio
from pydantic import BaseModel, create_model

from swimring import Reminder, Request, Serializer, Service, Stored, SwimringError, upgrade
from swimring.codec import blame_notes, counted_size, decode, encode
from swimring.recipes import Topics, WorkflowRun, Workflows
from swimring.recipes.workflows.operations.effect import Stuck, encode_result
from swimring.recipes.workflows.run_state import MAX_STEP_RESULT
from swimring.testing import open_sim_cluster, run_simulation


def new_model(**more):
    return create_model("Patch", phone=(str | None, None), born=(date | None, None), tags=(list[str], []), **more)


async def fields_that_arrive(way, kind, hint, *values):
    users, flows = Service("users"), Workflows("flows")
    of_handler = Annotated[hint, Stored] if way == "stored" else hint

    @users.on("update", idempotent=True)
    async def update(request: Request, patch: of_handler) -> set[str]:
        return kind.model_validate(patch).model_fields_set

    @flows.workflow("apply")
    async def apply(run: WorkflowRun, patch: hint) -> set[str]:
        return kind.model_validate(patch).model_fields_set

    @flows.workflow("make")
    async def make(run: WorkflowRun) -> set[str]:
        return await run.call(update, "k", values[0])

    async with open_sim_cluster() as cluster:
        [one] = await cluster.start(1, users, flows)
        if way == "workflow":
            for value in values:
                await apply.start(one.node, "1", value)
            return await apply.result(one.node, "1")
        if way == "call of a run":
            await make.start(one.node, "1")
            return await make.result(one.node, "1")
        return [await one.node.call(update, "k", value) for value in values][-1]


@pytest.mark.parametrize("way", ["call", "call of a run", "workflow", "stored"])
@pytest.mark.parametrize(
    "given", [{}, {"phone": None}, {"phone": "1", "tags": []}, {"phone": None, "born": None, "tags": []}]
)
def test_a_patch_arrives_with_the_fields_that_were_set(way, given):
    kind = new_model(sku=str)
    assert run_simulation(fields_that_arrive, way, kind, kind, kind(sku="a", **given), seed=1) == {"sku", *given}


async def test_the_data_of_a_reminder_keeps_them_too(cluster):
    kind, app, seen = new_model(), Service("users"), []
    users = app.own_keys(int, durable=True)

    @users.on_reminder("sync", once=False)
    async def sync(request: Request, reminder: Reminder[kind]) -> None:
        seen.append(reminder.data.model_dump(exclude_unset=True))

    @app.on("clear", once=True)
    async def clear(request: Request) -> None:
        await users.of(request).remind("sync", after=1, data=kind(phone=None))

    [one] = await cluster.start(1, app)
    await one.node.call(clear, "k")
    await trio.sleep(10)
    assert seen == [{"phone": None}]


@pytest.mark.parametrize(
    ("given", "note"),
    [({"phone": "1"}, None), ({"tags": []}, ["set tags"]), ({"phone": None, "born": None, "tags": []}, ["set *"])],
)
def test_the_note_is_short_and_changes_no_digest(given, note):
    kind = new_model()
    serializer = Serializer(kind)
    assert decode(serializer.dump(kind(**given))).get("$members") == note
    assert serializer.digest(kind(**{"born": None} | given)) == serializer.digest(kind(**given))


def test_the_note_follows_a_field_that_an_upgrade_renames():
    def rename(fields):
        return {"mobile" if name == "phone" else name: value for name, value in fields.items()}

    kind = upgrade(2, rename)(create_model("Patch", mobile=(str | None, None), fax=(str | None, None)))
    raw = encode({"phone": None, "fax": None, "$members": ["set phone"]})
    assert Serializer(kind).load(raw).model_fields_set == {"mobile"}


async def test_the_notes_do_not_count_against_the_limits_of_a_run(cluster):
    row = create_model("Row", phone=(str | None, None))
    flows = Workflows("flows")
    more = flows.signal("more", list[row])

    @flows.workflow("echo")
    async def echo(run: WorkflowRun, rows: list[row]) -> list[row]:
        return [each for each in rows[1:] + (await run.wait(more))[:1] if each.model_fields_set]

    [one] = await cluster.start(1, flows)
    rows = [row(phone=None)] * 3000  # 24 kB, and 48 kB of notes
    await echo.start(one.node, "1", rows)
    await more.send(one.node, "1", rows)
    assert await echo.result(one.node, "1") == rows
    with pytest.raises(ValueError, match="may have at most 65536"):
        await echo.start(one.node, "2", [row(phone="5" * 60)] * 1000)


@pytest.mark.parametrize(
    ("row", "rows", "counted"),
    [
        ({"a": None, "$members": ["set *"]}, 1000, 4003),
        ({"a": None, "$members": ["set a", "class A"]}, 1000, 22_003),
        ({"$members": ["set " + "a" * 100_000]}, 2, 200_041 - 128 * 1024),
    ],
    ids=["set fields", "other notes count", "the notes have a bound"],
)
def test_a_limit_ignores_only_so_many_notes_of_set_fields(row, rows, counted):
    assert counted_size([encode([row] * rows)], limit=100) == counted


class Row(BaseModel):
    phone: str | None = None


@dataclass
class PlainRow:
    phone: str | None = None


TOO_MANY = 23_000
"""Rows of 184 kB, with 368 kB of notes."""
REMEDY = "only note that fields of models were set to their defaults: leave these fields unset, or use dataclasses"
REMEDIES = pytest.mark.parametrize("mended", [Row(), PlainRow()], ids=["unset", "dataclass"])


@pytest.mark.slow
async def test_the_notes_do_not_count_against_the_limit_of_a_payload(cluster):
    news = Topics("news", list[Row])
    [one] = await cluster.start(1, news)
    counts = [2600, 2600, 2600, 8000, 8000, 1]  # 24 bytes each, of which 8 count
    async with news.subscribe(one.node, "a") as messages, trio.open_nursery() as nursery:
        for count in counts:
            nursery.start_soon(news.publish, one.node, "a", [Row(phone=None)] * count)
        payloads = [(await anext(messages)).payload for _ in counts]
    assert sorted(map(len, payloads)) == sorted(counts)
    assert {"phone"} == payloads[0][0].model_fields_set
    with pytest.raises(ValueError, match=r"at most 65536 bytes, not \d+$"):
        await news.publish(one.node, "a", [Row(phone=None)] * 8200)


@pytest.mark.slow
@REMEDIES
@pytest.mark.parametrize("way", ["remind", "send"])
async def test_a_reminder_that_is_too_large_by_its_notes_names_the_remedy(cluster, way, mended):
    app, seen = Service("users"), []
    users = app.own_keys(int, durable=True, sends=True)
    rows = [Row(phone=None)] * TOO_MANY

    async def count(request: Request, reminder: Reminder[list[Row]]) -> None:
        seen.append(len(reminder.data))

    async def count_mended(request: Request, reminder: Reminder[list[type(mended)]]) -> None:
        seen.append(len(reminder.data))

    users.on_reminder("Row", once=True)(count)
    users.on_reminder("mended", once=True)(count_mended)

    @app.on("take", once=True)
    async def take(request: Request, rows: Annotated[list[Row], Stored], plain: list[PlainRow]) -> None:
        seen.append(len(rows) + len(plain))

    @app.on("begin", once=True)
    async def begin(request: Request, name: str) -> None:
        own = users.of(request)
        own.state = 1
        if way == "remind":
            await own.remind(name, after=1, data=rows)
        else:
            await own.send(take, "other", *((rows, []) if isinstance(rows[0], Row) else ([], rows)))

    [one] = await cluster.start(1, app)
    with pytest.raises(SwimringError, match=REMEDY):
        await one.node.call(begin, "k", "Row")
    rows = [mended] * TOO_MANY
    await one.node.call(begin, "k", "mended")
    await trio.sleep(2)
    assert seen == [TOO_MANY]


@REMEDIES
def test_a_result_of_a_step_that_is_too_large_by_its_notes_names_the_remedy(mended):
    with pytest.raises(Stuck, match=REMEDY):
        encode_result(Serializer(list[Row]), [Row(phone=None)] * TOO_MANY, most=MAX_STEP_RESULT)
    assert encode_result(Serializer(list[type(mended)]), [mended] * TOO_MANY, most=MAX_STEP_RESULT).value


def test_notes_are_not_blamed_for_other_bytes():
    raw = encode([{"a": None, "$members": ["set *"]}] * 10)
    assert [bool(blame_notes([raw, raw[:-1]], excess=excess)) for excess in (160, 161)] == [True, False]
