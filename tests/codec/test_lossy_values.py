"""A value that would come back as another is refused, and the correct programs that look alike are not."""

import itertools
import math
from collections import Counter, defaultdict, deque
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, PlainSerializer, PrivateAttr, SerializeAsAny, field_serializer

from swimring import (
    ConfigError,
    InvalidRequest,
    LocalProtocolError,
    Reminder,
    Request,
    Serializer,
    Service,
    Stored,
)
from swimring._internal import trial_runs
from swimring.codec import RESULT, ShapeError, compile_validator, decode, encode
from swimring.service.keys.sent_calls import pack_call
from swimring.service.keys.state_form import StateForm

if TYPE_CHECKING:
    from logging import Logger


def refused_if(is_refused, error, text):
    return pytest.raises(error, match=text) if is_refused else nullcontext()


# ---------------------------------------------------------------------------------------------------------- factories


@dataclass
class Score:
    best: float = 0


def unbounded():
    return math.inf


def starting_at(start):
    return lambda: start


def set_factory(self):
    self.lowest.default_factory = lambda: math.inf


def replace_map(self):
    self.lowest = defaultdict(unbounded, self.lowest)


def tender(hint, default=None, **methods):
    declared = field(default_factory=lambda: defaultdict(default)) if default else field()
    return make_dataclass("Tender", [("lowest", hint, declared)], namespace=methods)


PRICES = defaultdict[str, float]
NESTED = defaultdict[str, PRICES]
LATEST = defaultdict[str, deque[float]]
FACTORIES = {
    "a lambda": (tender(PRICES), lambda: math.inf, True),
    "a function": (tender(PRICES), unbounded, True),
    "a closure": (tender(PRICES), starting_at(5), True),
    "a partial": (tender(PRICES), partial(float, "inf"), True),
    "a class, where the default has another": (tender(PRICES, unbounded), float, True),
    "a class, where the constructor sets another": (tender(PRICES, __post_init__=set_factory), float, True),
    "that of the default, which the constructor replaces": (tender(PRICES, int, __post_init__=replace_map), int, True),
    "that of the constructor's new map": (tender(PRICES, __post_init__=replace_map), lambda: math.inf, False),
    "a class, beside another constructor": (tender(PRICES, __post_init__=lambda self: None), float, False),
    "in an optional field": (tender(PRICES | None), unbounded, True),
    "in a dict with such a default": (tender(dict[str, float], float), unbounded, True),
    "of the inner level": (tender(NESTED), lambda: defaultdict(lambda: -1), True),
    "of a dataclass": (tender(defaultdict[str, Score]), lambda: Score(math.inf), True),
    "a bounded deque": (tender(LATEST), lambda: deque(maxlen=3), True),
    "the bounded deque of the default": (tender(LATEST, lambda: deque(maxlen=3)), partial(deque, maxlen=3), False),
    "int for float": (tender(PRICES), int, False),
    "an equal Decimal": (tender(defaultdict[str, Decimal]), lambda: Decimal("0.00"), False),
    "that of the default": (tender(PRICES, unbounded), lambda: float("inf"), False),
    "NaN, as in the default": (tender(PRICES, lambda: math.nan), lambda: math.nan, False),
    "that of the constructor": (tender(PRICES, __post_init__=set_factory), unbounded, False),
    "equal inner levels": (tender(NESTED), lambda: defaultdict(int), False),
    "in a plain dict": (tender(dict[str, float]), unbounded, False),
    "none": (tender(PRICES), None, False),
}


@pytest.mark.parametrize("is_production", [False, True])
@pytest.mark.parametrize("case", FACTORIES)
def test_a_defaultdict_is_not_stored_if_it_would_come_back_with_another_default(monkeypatch, case, is_production):
    kind, factory, is_refused = FACTORIES[case]
    monkeypatch.setattr(trial_runs, "_are_allowed", not is_production)
    value = kind(defaultdict())
    value.lowest = defaultdict(factory)
    state = StateForm(kind, setting="tenders")
    for write in [Serializer(kind).dump, partial(state.check, unknown=())] * 2:
        with refused_if(is_refused, LocalProtocolError, r"Tender\.lowest.*default of the field"):
            write(value)


def test_production_runs_no_further_constructor_to_see_a_factory(monkeypatch):
    monkeypatch.setattr(trial_runs, "_are_allowed", False)
    runs = []
    for hint, lowest in (dict[str, float], {}), (PRICES, defaultdict(float)):
        kind = tender(hint, __post_init__=lambda self: runs.append(type(self.lowest)))
        Serializer(kind).dump(kind(lowest))
    assert runs.count(defaultdict) == runs.count(dict)


@pytest.mark.parametrize("is_production", [False, True])
@pytest.mark.parametrize("factory", [float, unbounded])
def test_a_model_whose_validator_sets_a_factory_comes_back_with_the_written_one_or_is_refused(
    monkeypatch, factory, is_production
):
    class Tender(BaseModel):
        lowest: PRICES

        def model_post_init(self, context):
            replace_map(self)

    monkeypatch.setattr(trial_runs, "_are_allowed", not is_production)
    value, serializer = Tender(lowest={}), Serializer(Tender)
    value.lowest = defaultdict(factory)
    comes_back = serializer.load(encode({"lowest": {}})).lowest["tea"] == factory()
    with refused_if(not comes_back, LocalProtocolError, "another factory"):
        serializer.dump(value)


def test_a_bounded_deque_does_not_pass_for_an_unbounded_one_that_was_stored_before():
    kind = tender(LATEST)
    serializer = Serializer(kind)
    serializer.dump(kind(defaultdict(partial(deque))))
    with pytest.raises(LocalProtocolError, match="another factory"):
        serializer.dump(kind(defaultdict(partial(deque, maxlen=3))))


def test_a_factory_is_checked_in_each_item_of_a_large_state_that_has_passed_before():
    form = StateForm(list[tender(PRICES)], setting="tenders")
    [kind] = form.kind.__args__
    state, last = [kind(defaultdict(float, tea=1.5)) for _ in range(1000)], None
    for price in range(4):
        state[0].lowest["tea"] = price
        last = form.check(state, (), last)
    assert last[3], "the state is written in pieces"
    state[500].lowest = defaultdict(unbounded)
    with pytest.raises(LocalProtocolError, match="another factory"):
        form.check(state, (), last)


def test_a_state_that_is_a_defaultdict_has_the_factory_of_initial():
    StateForm(PRICES, setting="tenders", initial=lambda: defaultdict(unbounded)).dump(defaultdict(unbounded))
    with pytest.raises(LocalProtocolError, match="`initial` without parameters"):
        StateForm(PRICES, setting="tenders").dump(defaultdict(unbounded))


def test_a_factory_with_an_effect_is_not_called():
    ids, count = itertools.count(), 0

    def counting():
        nonlocal count
        count += 1
        return count

    for factory in ids.__next__, lambda: next(ids), partial(next, ids), counting:
        Serializer(defaultdict[str, int]).dump(defaultdict(factory))
    assert (next(ids), count) == (0, 0)


# ------------------------------------------------------------------------------------- attributes that are no fields


@dataclass
class Visited:
    visits = 0


@dataclass
class Inherits(Visited): ...


class Tracked:
    dirty = False


@dataclass
class Constant:
    kind: ClassVar[str] = "page"


@dataclass
class Overrides(Constant, Tracked):
    kind = "news"
    LIMIT = 10
    _total = 0
    render = str.upper


@pytest.mark.parametrize("kind", [Visited, Inherits, list[Visited], dict[tuple[int, int], Visited]], ids=str)
def test_a_stored_dataclass_with_an_unannotated_value_is_refused_but_may_be_sent(kind):
    with pytest.raises(ConfigError, match=r"visits without an annotation.*ClassVar.*_visits"):
        Service("pages").own_keys(kind, durable=True, auto_create=False)
    compile_validator(kind)
    compile_validator(kind, form=RESULT)


@pytest.mark.parametrize(("value", "is_refused"), [("kg", False), (None, False), ([], True), (([],), True)])
def test_a_frozen_dataclass_needs_no_annotation_for_a_value_that_cannot_change(value, is_refused):
    kind = make_dataclass("Weight", [("amount", int)], namespace={"unit": value}, frozen=True)
    with refused_if(is_refused, ConfigError, "unit without an annotation"):
        assert Serializer(kind).load(Serializer(kind).dump(kind(2))).unit == value


def test_constants_methods_private_names_and_mixins_need_no_annotation():
    assert Serializer(Overrides).load(Serializer(Overrides).dump(Overrides())) == Overrides()


# --------------------------------------------------------------------------------------------------------- sent calls


@dataclass
class Post:
    text: str = ""
    id: UUID = field(init=False, default_factory=uuid4)


@dataclass
class Order:
    notes: list[str] = field(init=False, default_factory=list)
    id: UUID = field(default_factory=uuid4)


type Maybe[T] = T | None


@pytest.mark.parametrize(
    ("hint", "value", "is_refused"),
    [
        (Post, Post(), True),
        (dict[str, list[Post]], {"new": [Post()]}, True),
        (Maybe[Post], Post(), True),
        (Post | None, None, False),
        (Annotated[Post, Stored], Post(), False),
        (Order, Order(), False),
    ],
)
def test_a_sent_object_is_refused_if_its_receiver_would_draw_another_id(hint, value, is_refused):
    @Service("walls").on("receive", once=True)
    async def receive(request: Request, post: hint) -> None: ...

    with refused_if(is_refused, InvalidRequest, r"Post\.id.*ordinary field.*receiver first"):
        pack_call(receive, "bob", (value,), {})
    compile_validator(hint).dump(value)  # as in a direct call


# ------------------------------------------------------------------------------------------------- private attributes


class Page(BaseModel):
    scores: list[Score] = []
    _log: Logger | None = None
    _visits: Counter[str] = PrivateAttr(default_factory=Counter)
    _tags: set[str] = PrivateAttr(default_factory=set)
    _last_day: date | None = None
    _best: list[Score] = PrivateAttr(default_factory=list)
    _count: int = 0

    def model_post_init(self, _context):
        self._best = self.scores[:1]


PAGES = Serializer(Page)


def test_a_name_for_type_checkers_leaves_the_other_private_attributes_their_types():
    page = Page()
    page._visits["ada"] += 1
    page._last_day, page._best = date(2030, 1, 2), [Score(5)]
    back = PAGES.load(PAGES.dump(page))
    assert (type(back._visits), back) == (Counter, page)


def test_such_an_attribute_opens_and_is_stored_again_if_it_does_not_fit_its_type():
    assert PAGES.load(PAGES.dump(PAGES.load(encode({"_count": 0.5}))))._count == 0.5


def test_such_an_attribute_is_written_as_the_previous_release_reads_it():
    page = Page(scores=[Score(5)])
    page._tags = {"new"}
    assert decode(PAGES.dump(page))["_tags"] == decode(encode({"new"}))
    assert "_best" not in decode(PAGES.dump(page))


# ------------------------------------------------------------------------------------------------ polymorphic results


class Payment(BaseModel, polymorphic_serialization=True):
    cents: int = 0


class ByCard(Payment):
    digits: str = "0042"


class Formatted(Payment):
    def text(self): ...


class Delivery(BaseModel):
    kind: Literal["any"] = "any"


class Parcel(Delivery):
    kind: Literal["parcel"] = "parcel"
    tracking: str = ""


class Letter(Delivery):
    stamps: int = 1


@pytest.mark.parametrize(
    ("hint", "value", "is_refused"),
    [
        (Payment, ByCard(), True),
        (list[Payment | None], [ByCard()], True),
        (Maybe[Payment], ByCard(), True),
        (SerializeAsAny[Delivery], Letter(), True),
        (SerializeAsAny[list[Delivery]], [Letter()], True),
        (Payment, Formatted(), False),
        (Delivery, Letter(), False),
        (SerializeAsAny[Delivery] | Parcel, Parcel(), False),
    ],
)
def test_a_result_that_would_lose_polymorphic_fields_fails_only_in_development(monkeypatch, hint, value, is_refused):
    result = compile_validator(hint, form=RESULT)
    with refused_if(is_refused, ShapeError, r"declare \w+ too, which publishes its fields.*or return a"):
        result.dump(value)
    monkeypatch.setattr(trial_runs, "_are_allowed", False)
    assert "digits" not in repr(result.dump(value))


class Card(BaseModel, polymorphic_serialization=True):
    number: str = "4000123"
    holder: str = "ada"

    @field_serializer("holder")
    def write_holder(self, holder):
        return holder.title()


class ExcludedNumber(Card):
    number: str = Field("4000123", exclude=True)


class MaskedByMark(Card):
    number: Annotated[str, PlainSerializer(lambda _: "*")] = "4000123"


class MaskedByMethod(Card):
    @field_serializer("number")
    def mask(self, number):
        return "*"


class MaskedByOverride(Card):
    @field_serializer("holder")
    def write_holder(self, holder):
        return "*"


class MaskedByParent(MaskedByMethod):
    pass


class WithOwnSecret(Card):
    number: str = "5000123"
    pin: str = Field("0000", exclude=True)


class OtherHolder(Card):
    holder: Literal["bob"] = "bob"


class ExcludedIfLong(Card):
    number: str = Field("4000123", exclude_if=lambda number: len(number) > 4)


class OtherMaskedNumber(MaskedByMark):
    number: MaskedByMark.__annotations__["number"] = "5000123"


@dataclass
class Voucher:
    code: str = "XYZ"


@dataclass
class HiddenVoucher(Voucher):
    code: Annotated[str, Field(exclude=True)] = "XYZ"


@pytest.mark.parametrize(
    ("hint", "kind", "is_refused"),
    [
        *((Card, kind, True) for kind in (ExcludedNumber, MaskedByMark, MaskedByMethod, MaskedByOverride)),
        (Card | None, MaskedByParent, True),
        (SerializeAsAny[Voucher], HiddenVoucher, True),
        (MaskedByMethod, MaskedByParent, False),
        (ExcludedNumber, ExcludedNumber, False),
        (Card, ExcludedIfLong, True),
        (Card, WithOwnSecret, False),
        (Card, OtherHolder, False),
        (MaskedByMark, OtherMaskedNumber, False),
        (Card, Card, False),
        (Voucher, HiddenVoucher, False),
    ],
)
def test_a_result_that_would_lose_the_mask_of_its_subclass_fails_in_production_too(monkeypatch, hint, kind, is_refused):
    monkeypatch.setattr(trial_runs, "_are_allowed", False)
    with refused_if(is_refused, ShapeError, rf"{kind.__name__}, which hides \w+, but would arrive as"):
        compile_validator(hint, form=RESULT).dump(kind())


# ---------------------------------------------------------------------------------------------------------- reminders

type Due = Reminder[Score] | Reminder[Order]
type One = Reminder[Score]


@pytest.mark.parametrize(
    ("hint", "is_refused"),
    [(Reminder[int] | Reminder[str], True), (Due, True), (One | Reminder[int], True), (One, False), (Reminder, False)],
)
def test_a_union_of_reminders_is_refused(hint, is_refused):
    with refused_if(is_refused, ConfigError, r"Reminder\[A \| B\].*plain Reminder"):

        @Service("seats").own_keys(int, durable=True).on_reminder("due", once=True)
        async def due(request: Request, reminder: hint) -> None: ...
