"""A deploy that would misread stored values does not start. Its remedies, and all other deploys, do."""

import enum
import functools
import re
from collections import Counter
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from types import ModuleType
from typing import Literal, NamedTuple, TypedDict

import pydantic
import pytest
import trio

from swimring import ConfigError, Reminder, Request, Service, codec, upgrade
from swimring.node.watches.layouts import find_losses, layout_of
from swimring.recipes import KeyValue, Locks, Step, Topics, WorkflowRun, Workflows

pytestmark = pytest.mark.slow

DURABLE = {"durable": True}
each_place = pytest.mark.parametrize("place", [DURABLE, {"replicas": 1}], ids=["durable", "memory"])


def account(*names, name="Account", **hints):
    fields = [*((each, int, 0) for each in names), *((each, hint | None, None) for each, hint in hints.items())]
    return make_dataclass(name, fields)


def renaming(old, new):
    return lambda fields: {new if name == old else name: value for name, value in fields.items()}


def upgraded(name):
    return upgrade(2, renaming("cents", name), down=renaming(name, "cents"))(account(name))


def method(tag, *names):
    return make_dataclass("Method", [("kind", Literal[tag], tag), *((name, str, "") for name in names)])


def billing(kind, place=DURABLE):
    app = Service("billing")
    accounts = app.own_keys(kind, **place)

    @app.on("charge", once=True)
    async def charge(request: Request, amount: int) -> int:
        state = accounts.of(request).state
        name = next(iter(vars(state)))
        setattr(state, name, getattr(state, name) + amount)
        return getattr(state, name)

    return app


async def charge(one, amount):
    return await one.node.request({"ns": "billing", "cmd": "charge", "key": "ada", "amount": amount}, once=True)


async def roll(cluster, old, app, **settings):
    [new] = await cluster.start(1, app, **settings)
    await cluster.settled()
    await old.drain()
    return new


async def assert_refused(cluster, app, text):
    with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match=text), allow_unwrapped=True, flatten_subgroups=True):
        await cluster.start(1, app)


# ------------------------------------------------------------------------------------------------ the rule, as a table


def losses(old, new):
    return [*find_losses(layout_of(old.owned), layout_of(new.owned))]


def with_records(kind):
    app = Service("billing")
    app.own_keys(int, durable=True).records("lines", kind)
    return app


def with_values(kind):
    return KeyValue("billing", kind, durable=True)


def with_missing_state(kind):
    app = Service("billing")
    app.own_keys(kind, durable=True, auto_create=False)
    return app


def with_reminder(kind):
    app = Service("billing")

    @app.own_keys(int, durable=True).on_reminder("bill", once=False)
    async def bill(request: Request, reminder: Reminder[kind]) -> None: ...

    return app


def with_workflow(kind):
    flows = Workflows("billing")

    @flows.workflow("bill")
    async def bill(run: WorkflowRun, line: kind) -> None: ...

    return flows


def with_signal(kind):
    flows = Workflows("billing")
    flows.signal("billed", kind)
    return flows


def with_step(kind, way="plain"):
    """Return a service whose workflow asks for an object of ``kind`` in one of several ways, and that workflow."""

    def logged(function):
        @functools.wraps(function)
        async def wrapper(*args):
            return await function(*args)

        return wrapper

    async def plain(_: Step) -> kind:
        return kind(500)

    @logged
    async def wrapped(step) -> list[kind]: ...

    async def named(step: object) -> kind: ...

    class Bank:
        async def debit(self, _: "Step") -> kind: ...

    class Debit:
        async def __call__(self, step: Step) -> kind: ...

    @Service("bank").on("show", idempotent=True)
    async def show(request: Request) -> kind: ...

    async def helper(run: WorkflowRun) -> kind: ...

    async def outer(step: Step) -> None:
        await plain(step)

    async def unsupported(step: Step) -> "Missing": ...  # noqa: F821 - the mistake

    async def described(step: Step) -> "the new account": ...  # noqa: F722 - the mistake

    ways = {
        "plain": lambda run: run.step(plain),
        "wrapped": lambda run: run.step(wrapped),
        "named": lambda run: run.step(named),
        "method": lambda run: run.step(Bank().debit),
        "object": lambda run: run.step(Debit()),
        "handler": lambda run: run.call(show, "ada"),
        "helper": helper,
        "inner": lambda run: run.step(outer),
        "unsupported": lambda run: run.step(unsupported),
        "described": lambda run: run.step(described),
    }
    ask = ways[way]
    flows = Workflows("billing")

    @flows.workflow("bill")
    async def bill(run: WorkflowRun, kept: account("cents") | None = None) -> int:
        line = await ask(run)
        await run.sleep(3600)
        return next(iter(vars(line).values()))

    return flows, bill


HOLDERS = {
    "state": billing,
    "nested": lambda kind: billing(account(lines=dict[str, list[kind]])),
    "second use": lambda kind: billing(account(first=account("cents"), second=kind)),
    "union": lambda kind: billing(pydantic.create_model("Bill", line=(kind | account("a", name="Other"), ...))),
    "record": with_records,
    "reminder": with_reminder,
    "store": lambda kind: KeyValue("billing", kind, durable=True),
    "topic": lambda kind: Topics("billing", kind),
    "workflow": with_workflow,
    "signal": with_signal,
    **{
        f"step, {way}": lambda kind, way=way: with_step(kind, way)[0]
        for way in ["plain", "wrapped", "named", "method", "object", "handler"]
    },
}


@pytest.mark.parametrize("holder", HOLDERS.values(), ids=HOLDERS)
def test_a_rename_is_found_wherever_its_class_is_stored(holder):
    [loss] = losses(holder(account("cents")), holder(account("owed", name="Wallet")))
    assert loss.startswith("Wallet loses cents and gains owed")


@pytest.mark.parametrize(
    "ways", [["helper"] * 2, ["inner"] * 2, ["unsupported"] * 2, ["described"] * 2, ["plain", "method"]], ids=str
)
def test_a_class_that_no_step_of_the_same_name_returns_may_change(ways):
    assert not losses(with_step(account("cents"), ways[0])[0], with_step(account("owed"), ways[1])[0])


def asking(*functions):
    """Return a service whose workflow refers to these steps and handlers."""
    flows = Workflows("billing")

    @flows.workflow("bill")
    async def bill(run: WorkflowRun) -> None:
        for function in functions:
            await run.step(function)

    return flows


def step_of(provider, kind):
    async def debit(step: Step) -> kind: ...

    debit.__module__ = provider
    return debit


def handler_of(provider, kind):
    @Service(provider).on("show", idempotent=True)
    async def show(request: Request) -> kind: ...

    return show


@pytest.mark.parametrize("function_of", [step_of, handler_of])
def test_two_results_of_one_name_are_each_compared_with_themselves(function_of):
    bank, points = function_of("bank", account("cents")), function_of("points", account("stars"))
    for both in asking(bank, points), asking(points, bank):
        assert not losses(asking(bank), both)
        assert not losses(both, asking(bank))
        assert not losses(both, asking(points, bank))
        [loss] = losses(both, asking(function_of("bank", account("owed")), points))
        assert "loses cents and gains owed" in loss


def test_a_handler_of_another_service_may_replace_one_but_a_step_that_moves_reads_the_old_results():
    cents, stars = account("cents"), account("stars")
    assert not losses(asking(handler_of("bank", cents)), asking(handler_of("points", stars)))
    assert losses(asking(step_of("bank", cents)), asking(step_of("points", stars)))


def test_the_layout_does_not_depend_on_the_order_in_which_steps_are_found():
    steps = [step_of("bank", account("cents")), step_of("points", account("stars")), step_of("bank", Owed | None)]
    assert layout_of(asking(*steps).owned) == layout_of(asking(*reversed(steps)).owned)


def test_the_search_for_steps_wakes_no_lazy_object():
    woken = []

    def wake(*args):
        woken.append(args)
        raise RuntimeError("not configured")

    class Lazy:
        __class__ = __dict__ = step = property(wake)
        __getattr__ = __repr__ = wake

    module = ModuleType("lazy")
    module.__getattr__ = wake
    old, new = step_of("bank", account("cents")), step_of("bank", account("owed"))
    assert losses(asking(Lazy(), module, old), asking(Lazy(), module, new))
    assert not woken

    def wrapper(): ...

    wrapper.__wrapped__ = Lazy()  # `inspect` looks at that, and its error ends no start
    assert losses(asking(wrapper, old), asking(wrapper, new))


Cents = pydantic.create_model("Account", cents=(int, 0))
Owed = pydantic.create_model("Account", owed=(int, 0))


class Before(Owed):
    from_cents = pydantic.model_validator(mode="before")(staticmethod(renaming("cents", "owed")))


class After(Owed, extra="allow"):
    @pydantic.model_validator(mode="after")
    def from_cents(self):
        self.owed = self.model_extra.pop("cents", self.owed)
        return self


class Open(Owed, extra="allow"): ...


class Tidy(pydantic.BaseModel):
    tidy = pydantic.model_validator(mode="before")(staticmethod(lambda fields: fields))


def statuses(*names, kind=enum.Enum, **values):
    """Return an enum with ``values``, or with ``names`` that are numbered as by ``auto()``."""
    return kind("Status", values or names)


def point(*names):
    return NamedTuple("Place", [(name, int) for name in names])


def by_name(kind):
    codec.register(kind, dump=lambda member: member.name, load=kind.__getitem__)
    return kind


SHORT, INSERTED = statuses("OPEN", "PAID"), statuses("OPEN", "HELD", "PAID")


@pytest.mark.parametrize("holder", [name for name in HOLDERS if name not in ("state", "union")])
def test_a_shift_is_found_wherever_its_enum_or_tuple_is_stored(holder):
    [loss] = losses(HOLDERS[holder](SHORT), HOLDERS[holder](INSERTED))
    assert loss.endswith("fixed values in place of auto(), and keep PAID = 2")
    [loss] = losses(HOLDERS[holder](point("x", "y")), HOLDERS[holder](point("x", "z", "y")))
    assert loss.endswith("keep the positions y = 1")


@dataclass
class Tree:
    children: list["Tree"] = field(default_factory=list)


CARD, BANK, WITH_BIC = method("card", "digits", "zip"), method("bank", "iban"), method("bank", "iban", "bic")
ALIAS = pydantic.Field(0, validation_alias=pydantic.AliasChoices("owed", "cents"))
CHANGES = {
    "a new field": (account("cents"), account("cents", "stars"), False),
    "a removed field": (account("cents", "fax"), account("cents"), False),
    "an upgrade": (account("cents"), upgraded("owed"), False),
    "a corrected upgrade": (upgraded("owed"), upgraded("balance"), False),
    "an alias": (Cents, pydantic.create_model("Account", owed=(int, ALIAS)), False),
    "a validator": (Cents, Before, False),
    "a late validator": (Cents, After, False),
    "a removed validator": (Before, Owed, False),
    "extra fields": (Cents, Open, True),
    "another kind of class": (account("cents"), Owed, True),
    "two members": (account(pays=CARD | BANK), account(pays=method("card", "digits") | WITH_BIC), False),
    "a replaced member": (account(pays=CARD | BANK), account(pays=CARD | method("cash", "till")), False),
    "one member": (account(pays=CARD | BANK), account(pays=CARD | method("bank", "number")), True),
    "a new member": (account(pays=BANK), account(pays=CARD | method("bank", "number")), True),
    "a tuple": (account(at=NamedTuple("At", [("x", int)])), account(at=NamedTuple("At", [("y", int)])), False),
    "a class that contains itself": (Tree, Tree, False),
    "a validator that was there": (
        pydantic.create_model("Account", __base__=Tidy, cents=(int, 0)),
        pydantic.create_model("Account", __base__=Tidy, owed=(int, 0)),
        True,
    ),
    "a move inwards": (account("fax", at=account("zip")), account(at=account("zip", "fax")), True),
    "a move outwards": (account(at=account("zip", "fax")), account("fax", at=account("zip")), True),
    "no move": (account("fax", at=account("zip")), account(at=account("zip", "city")), False),
    "two levels apart": (account("fax", at=account(of=account())), account(at=account(of=account("fax"))), False),
}
BOTH = {"READ": 1, "WRITE": 2}
SHIFTS = {
    "a member at the end": (SHORT, statuses("OPEN", "PAID", "HELD"), False),
    "a removed member": (INSERTED, SHORT, True),
    "a renamed member": (SHORT, statuses("OPEN", "SETTLED"), False),
    "fixed values": (SHORT, statuses(OPEN=1, HELD=3, PAID=2), False),
    "texts by auto": (statuses("A", "C", kind=enum.StrEnum), statuses("A", "B", "C", kind=enum.StrEnum), False),
    "a borrowed value": (statuses(OPEN=enum.IntEnum("Code", "NEW").NEW), statuses(OPEN=1), False),
    "an alias": (statuses(**BOTH, USUAL=1), statuses(**BOTH, USUAL=2), False),
    "an inserted flag": (statuses(*BOTH, kind=enum.Flag), statuses("LIST", *BOTH, kind=enum.Flag), True),
    "combined flags": (statuses(**BOTH, ALL=3, kind=enum.Flag), statuses(**BOTH, OWN=4, ALL=7, kind=enum.Flag), False),
    "unnamed bits": (statuses(OWN=6, kind=enum.Flag), statuses(EDIT=6, OWN=24, kind=enum.Flag), True),
    "a union of unnamed bits": (
        statuses(READ=3, WRITE=12, ALL=15, kind=enum.Flag),
        statuses(READ=3, WRITE=12, OWN=48, ALL=63, kind=enum.Flag),
        False,
    ),
    "nested bits": (statuses(READ=3, OWN=7, kind=enum.Flag), statuses(READ=3, EDIT=7, OWN=15, kind=enum.Flag), True),
    "keys": (dict[SHORT, account("cents")], dict[INSERTED, account("cents")], True),
    "a literal": (Literal[SHORT.PAID], Literal[INSERTED.PAID], True),
    "a registered enum": (by_name(statuses("A", "C")), by_name(statuses("A", "B", "C")), False),
    "swapped positions": (point("x", "y"), point("y", "x"), True),
    "a longer tuple": (point("x"), point("x", "y"), False),
}
CHANGES |= {name: (account(held=old), account(held=new), is_refused) for name, (old, new, is_refused) in SHIFTS.items()}


@pytest.mark.parametrize(("old", "new", "is_refused"), CHANGES.values(), ids=CHANGES)
def test_only_a_change_that_would_misread_stored_values_is_refused(old, new, is_refused):
    assert bool(losses(billing(old), billing(new))) is is_refused


WAYS_TO_UPGRADE = {"with down": upgrade(2, dict, down=dict), "without down": upgrade(2, dict)}
SHIFTS_BEHIND_UPGRADES = {
    **SHIFTS,
    "numbers that become texts": (SHORT, statuses(OPEN="open", PAID="paid"), False),
    "an enum with another name": (SHORT, enum.Enum("Stage", "OPEN HELD PAID"), False),
    "an enum that moves": (SHORT, account(name="Payment", status=INSERTED), True),
    "a second enum of that name": (SHORT, tuple[SHORT, INSERTED], False),
}


@pytest.mark.parametrize("way", WAYS_TO_UPGRADE.values(), ids=WAYS_TO_UPGRADE)
@pytest.mark.parametrize(("old", "new", "is_refused"), SHIFTS_BEHIND_UPGRADES.values(), ids=SHIFTS_BEHIND_UPGRADES)
def test_an_upgrade_of_the_class_around_it_hides_no_shift(way, old, new, is_refused):
    found = losses(billing(account(held=old)), billing(way(account(held=new))))
    assert [loss.endswith("another name") for loss in found] == [True] * is_refused


def test_a_shift_is_found_while_an_earlier_upgrade_has_down():
    old, new = (upgrade(2, dict, down=dict)(account(held=kind)) for kind in (SHORT, INSERTED))
    [loss] = losses(billing(old), billing(new))
    assert "keep PAID = 2" in loss


@pytest.mark.parametrize("base", [pydantic.BaseModel, Tidy], ids=["a new validator", "an old validator"])
def test_a_validator_of_the_model_hides_no_shift_of_an_enum(base):
    old = billing(pydantic.create_model("Account", __base__=base, held=(SHORT, ...)))
    [loss] = losses(old, billing(pydantic.create_model("Account", __base__=Tidy, held=(INSERTED, ...))))
    assert "keep PAID = 2" in loss
    assert not losses(old, billing(pydantic.create_model("Account", __base__=Tidy, held=(SHORT, ...))))


POLL = account(votes=dict[str, int], name="Poll")
FORMER_DICTS = {
    "a class": (dict[str, int], POLL, True),
    "a TypedDict": (Counter[str], TypedDict("Totals", {"won": int}), True),
    "a class around its items": (dict[str, POLL], account(polls=dict[str, POLL]), True),
    "in a list": (list[dict[str, int]], list[POLL], True),
    "in a dict": (dict[str, dict[str, int]], dict[str, POLL], True),
    "in a field": (account(held=dict), account(held=POLL), True),
    "one of its items": (dict[str, POLL], POLL, True),
    "one of its items, in a field": (account(held=list[dict[str, POLL]]), account(held=list[POLL]), True),
    "a list that was allowed before": (dict[str, POLL] | list[POLL], list[POLL], False),
    "with an upgrade": (dict[str, int], upgrade(2, lambda old: {"votes": old})(account(votes=dict[str, int])), False),
    "a RootModel": (dict[str, int], pydantic.RootModel[dict[str, int]], False),
    "another map": (dict[str, int], Counter[str], False),
    "renamed items": (dict[str, account("cents")], dict[str, account("cents", name="Line")], False),
    "a removed field": (account("cents", held=dict), account("cents"), False),
}  # fmt: skip


@pytest.mark.parametrize("program", [with_records, with_reminder, with_values, with_missing_state])
@pytest.mark.parametrize(("old", "new", "is_refused"), FORMER_DICTS.values(), ids=FORMER_DICTS)
def test_a_dict_that_becomes_a_class_is_refused(program, old, new, is_refused):
    found = losses(program(old), program(new))
    assert bool(found) == is_refused
    assert any(loss.startswith("a dict in") for loss in found) == is_refused


def profile(extra="allow", private=None, **fields):
    base = type("Base", (pydantic.BaseModel,), {"model_config": {"extra": extra}, **(private or {})})
    return pydantic.create_model("Profile", __base__=base, cents=(int, 0), **fields)


EXCLUDED = (str, pydantic.Field("", exclude=True))
NEW_HIDDEN_FIELDS = {
    "an excluded field": (profile(), profile(pin=EXCLUDED), True),
    "a secret": (profile(), profile(pin=(pydantic.SecretStr | None, None)), True),
    "a private attribute": (profile(), profile(private={"_pin": ""}), True),
    "inside a new field": (profile(), profile(card=(profile("ignore", pin=EXCLUDED) | None, None)), True),
    "while the option goes": (profile(), profile("ignore", pin=EXCLUDED), True),
    "after the option has gone": (profile("ignore"), profile("ignore", pin=EXCLUDED), False),
    "while the option comes": (profile("ignore"), profile(pin=EXCLUDED), False),
    "a field that is shown": (profile(pin=EXCLUDED), profile(pin=EXCLUDED, city=(str, "")), False),
    "beside a private one": (profile(private={"_pin": ""}), profile(private={"_pin": ""}, city=(str, "")), False),
    "a field that was shown": (profile(pin=(str, "")), profile(pin=EXCLUDED), False),
}


@pytest.mark.parametrize(("old", "new", "is_refused"), NEW_HIDDEN_FIELDS.values(), ids=NEW_HIDDEN_FIELDS)
def test_a_model_that_allows_extra_fields_gains_no_hidden_one(old, new, is_refused):
    found = losses(billing(old), billing(new))
    assert ["would show as an extra field" in loss for loss in found] == [True] * is_refused


def test_a_service_without_a_class_of_the_program_has_a_plain_layout():
    assert layout_of(Locks("locks", durable=True).owned).is_plain
    assert layout_of(billing(list[int]).owned).is_plain
    assert not layout_of(with_records(int).owned).is_plain


# --------------------------------------------------------------------------------------------------------- in a cluster


@each_place
async def test_a_rename_does_not_start_and_its_upgrade_does(cluster, place):
    [old] = await cluster.start(1, billing(account("cents"), place))
    await charge(old, 500)
    await assert_refused(cluster, billing(account("owed"), place), r"loses cents and gains owed.*swimring.upgrade")
    assert await charge(old, 1) == 501
    assert await charge(await roll(cluster, old, billing(upgraded("owed"), place)), 1) == 502


class Longer(NamedTuple):
    x: int
    y: int
    z: int = 0


def moving(fields):
    return {"at": {**fields["at"], "fax": fields["fax"]}}


ZIP, INNER = account("zip"), account("zip", "fax")
REMEDIES = {
    "enum": (SHORT.PAID, INSERTED, "fixed values.*PAID = 2", statuses(OPEN=1, HELD=3, PAID=2).PAID),
    "tuple": (point("x", "y")(1, 2), point("x", "z", "y"), "only at the end", Longer(1, 2)),
    "move": (
        account("fax", at=ZIP)(5, ZIP(1)),
        account(at=INNER),
        "fax moves between Account and its at.*swimring.upgrade on Account",
        upgrade(2, moving)(account(at=INNER))(INNER(1, 5)),
    ),
    "validator": (
        CHANGES["a validator that was there"][0](cents=5),
        CHANGES["a validator that was there"][1],
        "loses cents and gains owed.*swimring.upgrade",
        upgrade(2, renaming("cents", "owed"))(pydantic.create_model("Account", __base__=Tidy, owed=(int, 0)))(owed=5),
    ),
}


@pytest.mark.parametrize(("stored", "refused", "advice", "read"), REMEDIES.values(), ids=REMEDIES)
async def test_the_advice_of_a_refusal_keeps_the_stored_value(cluster, stored, refused, advice, read):
    store = KeyValue("billing", type(stored), durable=True)
    [one] = await cluster.start(1, store)
    await store.put(one.node, "ada", stored)
    await one.drain()
    await assert_refused(cluster, KeyValue("billing", refused, durable=True), advice)
    store = KeyValue("billing", type(read), durable=True)
    [one] = await cluster.start(1, store)
    assert await store.get(one.node, "ada") == read


async def test_a_rename_in_the_result_of_a_step_does_not_start_and_its_upgrade_and_rollback_do(cluster):
    flows, bill = with_step(account("cents"))
    [one] = await cluster.start(1, flows)
    await bill.start(one.node, "first")
    await trio.sleep(60)
    await one.drain()
    await assert_refused(cluster, with_step(account("owed"))[0], r"loses cents and gains owed.*swimring.upgrade")
    [one] = await cluster.start(1, with_step(upgraded("owed"))[0])
    assert await bill.result(one.node, "first") == 500
    await roll(cluster, one, flows)


@each_place
async def test_unrelated_changes_start_in_two_deploys_and_roll_back_in_one(cluster, place):
    [one] = await cluster.start(1, billing(account("cents", "fax"), place))
    await charge(one, 500)
    await assert_refused(cluster, billing(account("cents", "stars"), place), "two deploys")
    for names in [], ["stars"], ["fax"]:
        one = await roll(cluster, one, billing(account("cents", *names), place))
    assert await charge(one, 0) == 500


async def test_after_a_stop_the_database_decides_and_the_option_is_needed_once(cluster, caplog):
    [one] = await cluster.start(1, billing(account("cents", "fax")))
    await charge(one, 500)
    await one.drain()
    await assert_refused(cluster, billing(account("cents", "stars")), "--allow-field-changes")
    for is_allowed in True, False:
        [one] = await cluster.start(1, billing(account("cents", "stars")), allow_field_changes=is_allowed)
        assert await charge(one, 0) == 500
        await one.drain()
    assert [getattr(record, "event", "") for record in caplog.records].count("field.renamed") == 1


@each_place
async def test_a_dict_that_becomes_its_item_starts_only_as_a_rollback(cluster, place):
    item, items = billing(account(held=POLL), place), billing(account(held=dict[str, POLL]), place)
    [one] = await cluster.start(1, items)
    await assert_refused(cluster, item, r"a dict in Account\.held becomes Poll")
    one = await roll(cluster, one, item, allow_field_changes=True)
    await roll(cluster, await roll(cluster, one, items), item)


async def test_a_new_private_attribute_starts_once_extra_fields_are_no_longer_allowed(cluster):
    [one] = await cluster.start(1, billing(profile()))
    await charge(one, 500)
    with_pin = billing(profile("ignore", private={"_pin": ""}))
    await assert_refused(cluster, with_pin, 'gains the hidden or masked field _pin.*Remove extra="allow"')
    one = await roll(cluster, one, billing(profile("ignore")))
    assert await charge(await roll(cluster, one, with_pin), 1) == 501


async def test_a_database_without_keys_refuses_nothing(cluster):
    [one] = await cluster.start(1, billing(account("cents")))
    await one.drain()
    [one] = await cluster.start(1, billing(account("owed")))
    assert await charge(one, 1) == 1


@pytest.mark.parametrize("stops", [False, True])
async def test_a_canary_counts_while_it_serves_and_not_after_it_was_withdrawn(cluster, stops):
    [old] = await cluster.start(1, billing(account("cents")))
    await charge(old, 500)
    [canary] = await cluster.start(1, billing(account("cents", "stars")))
    await cluster.settled()
    await assert_refused(cluster, billing(account("cents", "locale")), "loses stars")
    await canary.drain()
    await cluster.settled()
    if stops:
        old.crash()
    [new] = await cluster.start(1, billing(account("cents", "locale")))
    await cluster.settled()
    assert await charge(new, 0) == 500


async def test_a_service_that_is_added_later_is_checked_too(cluster):
    [old] = await cluster.start(1, billing(account("cents"), {"replicas": 1}))
    [other] = await cluster.start(1, Service("other"))
    await cluster.settled()
    with pytest.raises(ConfigError, match="loses cents"):
        await other.node.add_service(billing(account("owed"), {"replicas": 1}))
    assert await charge(old, 1) == 1


# ------------------------------------------------------------------------------------------------------------- searches


def plans(default, change=lambda kind: kind):
    fields = [("name", str, ""), *([] if default is None else [("plan", type(default), default)])]
    app = Service("billing")
    accounts = app.own_keys(change(make_dataclass("Account", fields)), durable=True, find_by=[fields[-1][0]])

    @app.on("charge", once=True)
    async def open_account(request: Request, amount: int) -> None:
        accounts.of(request).state.name = "Ada"

    return app, accounts


async def serve_each(cluster, *defaults):
    for default in defaults:
        [one] = await cluster.start(1, plans(default)[0])
        await charge(one, 0)
        await one.drain()


async def test_a_new_default_of_an_indexed_field_that_states_lack_is_refused_and_its_upgrade_is_found(cluster):
    await serve_each(cluster, None, "free")
    await assert_refused(cluster, plans("trial")[0], r"default of the indexed field plan.*swimring.upgrade")
    app, accounts = plans("trial", upgrade(2, lambda fields: {"plan": "free", **fields}))
    [one] = await cluster.start(1, app)
    assert (await one.node.find(accounts, {"plan": "free"})).states["ada"].plan == "free"


@pytest.mark.parametrize("defaults", [(None, 0, 0.0), (None, Decimal(0), Decimal("0.00")), ("free", "trial")], ids=str)
async def test_an_equal_default_or_one_that_no_stored_state_uses_starts(cluster, defaults):
    *earlier, last = defaults
    await serve_each(cluster, *earlier)
    app, accounts = plans(last)
    [one] = await cluster.start(1, app)
    assert await one.node.count(accounts, {"plan": earlier[-1]}) == 1


async def test_a_search_finds_the_keys_of_an_own_keys_that_was_rolled_back(cluster):
    def shop(*, has_vips):
        app, kind = Service("shop"), make_dataclass("Customer", [("city", str, "")])
        customers = vips = app.own_keys(kind, durable=True, find_by=["city"])
        if has_vips:
            vips = app.own_keys(kind, keys=re.compile("^vip:"), durable=True, find_by=["city"])

        @app.on("move", once=True)
        async def move(request: Request, city: str) -> None:
            vips.of(request).state.city = city

        return app, customers, move

    app, customers, move = shop(has_vips=False)
    [one] = await cluster.start(1, app)
    await one.node.call(move, "vip:ada", "Rome")
    one = await roll(cluster, one, shop(has_vips=True)[0])
    await trio.sleep(200)
    await one.node.call(move, "vip:ada", "Oslo")
    await trio.sleep(400)  # the key closes
    one = await roll(cluster, one, app)
    await trio.sleep(200)
    assert [*(await one.node.find(customers, {"city": "Oslo"})).states] == ["vip:ada"]
