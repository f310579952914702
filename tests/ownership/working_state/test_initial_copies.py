"""No two keys share the object that ``initial`` returns, and an object that was built for one key keeps working."""

from dataclasses import dataclass, field
from zoneinfo import ZoneInfo

import pydantic
import pytest

from swimring import ConfigError, HandlerFailed, Request, Service
from swimring.ownership.working_state.initial_copies import unshare


@dataclass
class Mail:
    folders: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class FrozenMail:
    folders: list[str]


class MailModel(pydantic.BaseModel):
    folders: list[str]


@dataclass
class IndexedMail:
    folders: list[str]

    def __post_init__(self):
        self.add = self.folders.append


@dataclass(slots=True)
class SlottedMail:
    folders: list[str]
    recent: list[str] = field(init=False, default_factory=list)


def open_mail(kind, initial):
    app = Service("mail")
    boxes = app.own_keys(kind, replicas=0, initial=initial)

    @app.on("add", once=True)
    async def add(request: Request, name: str) -> list[str]:
        box = boxes.of(request).state
        getattr(box, "add", box.folders.append)(name)
        return box.folders

    @app.on("erase", once=True)
    async def erase(request: Request) -> None:
        await boxes.of(request).delete()

    return app, add, erase


@pytest.mark.parametrize("way", ["constant", "by key", "loaded", "constant part"])
@pytest.mark.parametrize("kind", [Mail, FrozenMail, MailModel])
async def test_each_key_gets_a_constant_for_itself(cluster, kind, way):
    constant = kind(folders=["inbox"])

    async def load(key):
        return constant

    ways = {
        "constant": lambda: constant,
        "by key": lambda _key: constant,
        "loaded": load,
        "constant part": lambda: kind(folders=constant.folders),
    }
    app, add, _ = open_mail(kind, ways[way])
    [one] = await cluster.start(1, app)
    assert await one.node.call(add, "ada", "doctor") == ["inbox", "doctor"]
    assert await one.node.call(add, "bob", "work") == ["inbox", "work"]
    assert constant.folders == ["inbox"]


async def test_a_new_object_keeps_the_attributes_that_refer_to_its_fields(cluster):
    app, add, _ = open_mail(IndexedMail, lambda: IndexedMail(["inbox"]))
    [one] = await cluster.start(1, app)
    assert [await one.node.call(add, key, key) for key in "ab"] == [["inbox", "a"], ["inbox", "b"]]


@pytest.mark.parametrize("kind", [IndexedMail, SlottedMail])
async def test_a_constant_that_cannot_be_copied_serves_only_one_key(cluster, kind):
    constant = kind(["inbox"])
    app, add, erase = open_mail(kind, lambda _key: constant)
    [one] = await cluster.start(1, app)
    await one.node.call(erase, "ada")
    assert await one.node.call(add, "ada", "doctor") == ["inbox", "doctor"]
    with pytest.raises(HandlerFailed, match="a new object for each key"):
        await one.node.call(add, "bob", "work")


@dataclass(unsafe_hash=True)
class Quota:
    left: int = 3


class Sketch:
    """Has no fields, so a program has to register it."""


def test_a_constant_is_copied_although_its_mutable_class_has_a_hash():
    constant = Quota()
    unshare(constant, ("mail", b"ada")).left = 0
    unshare([constant], ("mail", b"bob"))[0].left = 0
    assert constant.left == 3


def test_the_items_of_a_constant_frozendict_are_copied():
    constant = frozendict(folders=["inbox"])
    made = unshare(constant, ("mail", b"ada"))
    made["folders"].append("doctor")
    assert (type(made), constant["folders"]) == (frozendict, ["inbox"])


def test_a_mutable_object_of_a_registered_class_serves_only_one_key():
    constant = Sketch()
    assert unshare(constant, ("mail", b"ada")) is constant
    with pytest.raises(ConfigError, match="a new object for each key"):
        unshare(constant, ("mail", b"bob"))


def test_all_keys_may_begin_with_one_time_zone():
    zone = ZoneInfo("UTC")
    assert all(unshare(zone, ("mail", key)) is zone for key in (b"ada", b"bob"))
