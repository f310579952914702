"""A field of the state that a handler assigns to its handle is reported, where a node looks for mistakes."""

from dataclasses import dataclass
from typing import Annotated, NamedTuple, TypedDict

import attrs
import pydantic
import pytest
import trio

from swimring import KeyState, Reminder, Request, Service
from swimring.recipes import KeyValue
from swimring.service.keys.isolation import fields_of
from tests.support.state.ownership_nodes import open_nodes


@dataclass
class Post:
    title: str = ""
    key: str = ""
    state: str = "draft"


def warnings_in(caplog):
    return [one.getMessage() for one in caplog.records if getattr(one, "event", "") == "state.not_assigned"]


@pytest.mark.parametrize("options", [{}, {"once": True}, {"shared": True}], ids=str)
@pytest.mark.loses_data_on_purpose
async def test_each_field_is_reported_once_and_other_attributes_stay_allowed(cluster, caplog, options):
    app = Service("posts")
    posts = app.own_keys(Post, replicas=0)

    @app.on("assign", **options)
    async def assign(request: Request, name: str) -> str:
        own = posts.of(request)
        setattr(own, name, "Tea")
        return getattr(own, name)

    (one,) = await cluster.start(1, app)
    assert await one.node.call(assign, "p1", "cache") == "Tea"
    assert warnings_in(caplog) == []
    for key, name in ("p1", "title"), ("p2", "title"), ("p3", "key"):
        assert await one.node.call(assign, key, name) == "Tea"
    first, second = warnings_in(caplog)
    assert "own.state.title" in first
    assert "own.state.key" in second


@pytest.mark.loses_data_on_purpose
async def test_a_reminder_is_reported_but_not_the_assignment_of_a_whole_state(cluster, caplog):
    app = Service("posts")
    posts = app.own_keys(Post, durable=True, auto_create=False)

    @app.on("create")
    async def create(request: Request) -> None:
        request.own.state = Post()
        await request.own.remind("rename", after=1)

    @posts.on_reminder("rename", once=False)
    async def rename(request: Request, reminder: Reminder) -> None:
        request.own.title = "Tea"

    (one,) = await cluster.start(1, app)
    await one.node.call(create, "p1")
    await trio.sleep(3)
    (warning,) = warnings_in(caplog)
    assert "own.state.title" in warning


@pytest.mark.loses_data_on_purpose
async def test_the_entry_of_a_key_value_store_is_watched_too(cluster, caplog):
    store = KeyValue("posts", Post, replicas=1)

    @store.on("rename", once=True)
    async def rename(request: Request) -> None:
        store.of(request).title = "Tea"

    (one,) = await cluster.start(1, store)
    await one.node.call(rename, "p1")
    (warning,) = warnings_in(caplog)
    assert "put() with a value that has the new title" in warning


async def test_a_node_in_production_watches_no_handle(autojump_clock):
    async def class_of(own):
        return type(own)

    async with open_nodes("a") as (a,):
        assert await a.ownership.run(Service("kv").own_keys(Post, replicas=0), "k", class_of) is KeyState


def test_the_fields_of_each_kind_of_state_are_found():
    class Model(pydantic.BaseModel):
        title: str

    class Map(TypedDict):
        title: str

    class Row(NamedTuple):
        title: str

    for kind in Model, Map, Row, attrs.make_class("Post", ["title"]), Model | None, Annotated[Row, "a note"]:
        assert fields_of(kind) == {"title"}
    assert fields_of(list[Post]) == set()
