"""Defaults, indexes, objects with slots and declared errors come back as they were."""

import gc
import importlib
import weakref
from dataclasses import dataclass, field, make_dataclass
from http import HTTPStatus
from typing import Annotated

import pydantic
import pytest

from swimring import Request, Serializer, Service
from swimring.codec import RESULT, STORED, Form, compile_validator, decode, encode
from swimring.service.keys.state_form import StateForm
from tests.support.values.written_contracts import routes_on


@dataclass(frozen=True)
class Folders:
    inbox: list[str] = field(default_factory=list)


@pytest.mark.parametrize(
    ("hint", "default", "inbox_of"),
    [
        (frozendict[str, list[str]], frozendict(inbox=[]), lambda held: held["inbox"]),
        (tuple[list[str]], ([],), lambda held: held[0]),
        (Folders, Folders(), lambda held: held.inbox),
    ],
)
async def test_new_keys_share_no_mutable_part_of_a_default(cluster, hint, default, inbox_of):
    app = Service("mail")
    boxes = app.own_keys(make_dataclass("Box", [("held", hint, default)]), durable=True)

    @app.on("deliver", once=True)
    async def deliver(request: Request, mail: str) -> list[str]:
        inbox = inbox_of(boxes.of(request).state.held)
        inbox.append(mail)
        return inbox

    [one] = await cluster.start(1, app)
    assert [await one.node.call(deliver, user, user) for user in ("ada", "bob")] == [["ada"], ["bob"]]


class Patch(pydantic.BaseModel):
    name: str | pydantic.MISSING = pydantic.MISSING


@pytest.mark.parametrize("form", [Form(), RESULT, STORED], ids=["argument", "result", "stored"])
@pytest.mark.parametrize("patch", [Patch(), Patch(name="ada")], ids=repr)
def test_a_field_is_left_out_while_it_is_missing(form, patch):
    validator = compile_validator(Patch, form=form)
    assert validator.load(decode(encode(validator.dump(patch)))) == patch


# ------------------------------------------------------------------------------------------------------------ indexes


@dataclass
class Item:
    sku: str


FEATURED = [Item("tea")]


@dataclass
class Shop:
    items: list[Item]
    by_sku: dict[str, Item] = field(init=False)
    undo: list[Item] = field(init=False)
    featured: list[Item] = field(init=False)

    def __post_init__(self):
        self.by_sku = {item.sku: item for item in self.items}
        self.undo = self.items
        self.featured = FEATURED


def test_an_index_of_the_constructor_holds_the_items_but_a_stored_copy_stays_a_copy():
    shop = Shop([Item("tea")])
    shop.undo, shop.featured = [Item("tea")], [Item("tea")]
    back = Serializer(Shop).load(Serializer(Shop).dump(shop))
    assert back == shop
    assert back.by_sku["tea"] is back.items[0]
    assert back.undo is not back.items
    assert back.featured is not FEATURED


@dataclass
class Page:
    draft: list[Item]
    published: list[Item] = field(init=False)

    def __post_init__(self):
        self.published = list(self.draft)


class Synced(pydantic.BaseModel):
    draft: list[Item]
    _published: dict[int, Item] = pydantic.PrivateAttr()

    def model_post_init(self, context):
        self._published = dict(enumerate(self.draft))


@pytest.mark.parametrize("copied", [[], [1], [0, 1]])
@pytest.mark.parametrize(("kind", "hidden"), [(Page, "published"), (Synced, "_published")])
def test_each_item_of_a_built_field_comes_back_shared_or_copied_as_it_was(kind, hidden, copied):
    page = kind(draft=[Item("tea"), Item("rum")])
    for position in copied:
        getattr(page, hidden)[position] = Item(page.draft[position].sku)
    form = StateForm(kind, setting="pages")
    for _ in range(2):
        page, unknown = form.restore(form.dump(page))
        assert not unknown
        assert [
            position for position in (0, 1) if getattr(page, hidden)[position] is not page.draft[position]
        ] == copied


@dataclass
class Shelves:
    items: list[Item]
    by_sku: dict[str, list[Item]] = field(init=False)

    def __post_init__(self):
        self.by_sku = {item.sku: [item] for item in self.items}


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_group_of_a_built_field_comes_back_shared_or_copied_as_it_was(is_copy):
    shelves, form = Shelves([Item("tea"), Item("rum")]), StateForm(Shelves, setting="shelves")
    if is_copy:
        shelves.by_sku["rum"] = [Item("rum")]
    back, _unknown = form.restore(form.dump(shelves))
    assert [back.by_sku[item.sku][0] is item for item in back.items] == [True, not is_copy]


# -------------------------------------------------------------------------------------------------------------- slots


@dataclass(slots=True)
class Seat:
    row: int
    hall: object = field(init=False, default=None, compare=False, repr=False)


@dataclass
class Hall:
    seats: list[Seat]


def test_an_object_with_slots_keeps_its_unknown_fields_and_is_freed_with_its_state():
    form = StateForm(Hall, setting="halls")
    hall, unknown = form.restore(encode({"seats": [{"row": 1, "price": 9}]}))
    hall.seats[0].row = 2
    assert decode(form.dump(hall, unknown))["seats"] == [{"row": 2, "hall": None, "price": 9}]
    hall.seats[0].hall = hall
    freed = weakref.ref(hall)
    del hall, unknown
    gc.collect()
    assert freed() is None


# ---------------------------------------------------------------------------------------------------- declared errors


class Overdrawn(Exception):
    def __init__(self, cents: int) -> None:
        self.cents = cents * 100
        super().__init__(f"{self.cents} cents are missing")


class Rejected(Exception):
    def __init__(self, status: int, reason: str) -> None:
        self.status = HTTPStatus(status)
        self.reason = f"rejected: {reason}"
        super().__init__(self.reason)


@pytest.mark.parametrize(("kind", "arguments"), [(Overdrawn, [3]), (Rejected, [409, "too late"])])
async def test_a_declared_error_converts_its_arguments_once_and_keeps_their_classes(cluster, kind, arguments):
    app = Service("bank", errors=[kind])

    @app.on("pay")
    async def pay(request: Request) -> None:
        raise kind(*arguments)

    raised = kind(*arguments)
    for machine in await cluster.start(2, app):
        with pytest.raises(kind) as arrived:
            await machine.node.call(pay, "ada")
        assert repr({name: getattr(arrived.value, name) for name in vars(raised)}) == repr(vars(raised))
        assert str(arrived.value) == str(raised)


# -------------------------------------------------------------------------------------------------- routes, channels


@dataclass
class Card:
    number: Annotated[str, pydantic.PlainSerializer(lambda number: "***" + number[-1])]


class Declined(Exception):
    def __init__(self, card: Card, tries: int) -> None:
        self.card, self.tries = card, tries
        super().__init__(card, tries)


@dataclass
class Expired(Exception):
    card: Card
    tries: int


@pytest.mark.parametrize("kind", [Declined, Expired])
async def test_a_route_shows_the_arguments_of_an_error_only_through_their_serializers(cluster, kind):
    app = Service("bank", errors=[kind])

    @app.on("pay")
    async def pay(request: Request) -> None:
        raise kind(Card("4000123"), 2)

    [one] = await cluster.start(1, app)
    async with routes_on(one.node, api=app) as web:
        answer = await web.post("/api/bank/pay")
    assert {"card": {"number": "***3"}, "tries": 2} in answer.json.values()
    assert b"4000123" not in answer.body


def test_a_lazily_imported_alias_names_a_channel(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "chat_aliases.py").write_text("from swimring import Channel\ntype Chat = Channel[str, int]")
    (tmp_path / "lazy_chat.py").write_text("""
from __future__ import annotations
from swimring import Service
lazy from chat_aliases import Chat

@Service("words").on("lengths")
async def lengths(channel: Chat) -> None: ...
""")
    signature = importlib.import_module("lazy_chat").lengths.signature
    assert (signature.receives, signature.items) == (str, int)
