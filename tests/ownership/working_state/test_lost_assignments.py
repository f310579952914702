"""A field of the state that a handler assigns to its handle is refused."""

from dataclasses import dataclass
from typing import Annotated, NamedTuple, TypedDict

import attrs
import pydantic
import pytest

from swimring import HandlerFailed, Request, Service
from swimring.recipes import KeyValue
from swimring.service.keys.isolation import fields_of


@dataclass
class Post:
    title: str = ""
    key: str = ""
    state: str = "draft"


@pytest.mark.parametrize("options", [{}, {"once": True}, {"shared": True}], ids=str)
async def test_a_field_is_refused_and_other_attributes_stay_allowed(cluster, options):
    app = Service("posts")
    posts = app.own_keys(Post, replicas=0)

    @app.on("assign", **options)
    async def assign(request: Request, name: str) -> str:
        own = posts.of(request)
        setattr(own, name, "Tea")
        return getattr(own, name)

    (one,) = await cluster.start(1, app)
    assert await one.node.call(assign, "p1", "cache") == "Tea"
    with pytest.raises(HandlerFailed, match=r"write own\.state\.title"):
        await one.node.call(assign, "p1", "title")


async def test_the_entry_of_a_key_value_store_refuses_a_field_too(cluster):
    store = KeyValue("posts", Post, replicas=1)

    @store.on("rename", once=True)
    async def rename(request: Request) -> None:
        store.of(request).title = "Tea"

    (one,) = await cluster.start(1, store)
    with pytest.raises(HandlerFailed, match=r"write entry\.value\.title"):
        await one.node.call(rename, "p1")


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
