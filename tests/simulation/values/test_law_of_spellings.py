"""However a type is spelt, each use treats it as the plain spelling, or refuses its declaration."""

import importlib
import itertools
import textwrap
from contextlib import suppress

import pytest
import trio

from swimring import ConfigError, SwimringError
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.values.written_contracts import contract_of, routes_on

SECRET = "4000123"

COMMON = f"""
import math
from collections import Counter
from dataclasses import dataclass
from datetime import date
from typing import Annotated, TypedDict, TypeVar
from pydantic import BaseModel, Field, PlainSerializer, SecretStr
from swimring import Reminder, Request, Service

SECRET = {SECRET!r}
"""

CLASSES = """
@dataclass
class Line:
    day: date
    tags: Counter[str]

@dataclass
class User:
    name: str
    password: Annotated[str, Field(exclude=True)]

class Account(BaseModel):
    name: str
    password: str = Field(exclude=True)

MASK = PlainSerializer(lambda number: "***" + number[-1], return_type=str, when_used="json")

@dataclass
class Card:
    number: Annotated[str, MASK]
"""

# The annotation, a value, one that does not fit, JSON that fits, and JSON that does not.
KINDS = {
    "class": ("Line", "Line(date(2030, 1, 2), Counter(a=1))", "5", {"day": "2030-01-02", "tags": {"a": 1}}, {}),
    "float": ("float", "1.5", "'much'", 1.5, "NaN"),
    "constraint": ("Annotated[int, Field(ge=0)]", "1", "-1", 1, -1),
    "excluded field": ("User", "User('ada', SECRET)", "5", {"name": "ada", "password": SECRET}, 5),
    "excluded field of a model": (
        "Account",
        "Account(name='ada', password=SECRET)",
        "5",
        {"name": "", "password": ""},
        5,
    ),
    "masked field": ("Card", "Card(SECRET)", "5", {"number": SECRET}, 5),
    "masked": ("Annotated[str, MASK]", "SECRET", "5", SECRET, 5),
    "excluded": ("Annotated[str, Field(exclude=True)]", "SECRET", "5", SECRET, 5),
    "secret": ("SecretStr", "SecretStr(SECRET)", "None", SECRET, 5),
}
HIDDEN_BY_MARKS = ("excluded field", "masked field", "masked", "excluded")

# What stands before the uses, and the annotation in them. `Kind` is the plain type, from another module.
SPELLINGS = {
    "plain": ("from {types} import Kind", "Kind"),
    "Annotated": ("from {types} import Kind", "Annotated[Kind, 'a note']"),
    "alias": ("from {types} import Kind\ntype Named = Kind", "Named"),
    "generic alias": ("from {types} import Kind\ntype Same[T] = T", "Same[Kind]"),
    "quoted name": ("from {types} import Kind", "'Kind'"),
    "quoted name in an alias": ("from {types} import Kind\ntype Named = 'Kind'", "Named"),
    "lazy import": ("lazy from {types} import Kind", "Kind"),
    "bound": ("from {types} import Kind\nT = TypeVar('T', bound=Kind)", "T"),
}

# The class around the annotation, the annotation of the whole, and the function from a part to the whole.
PLACES = {
    "alone": ("", "{hint}", "lambda item: item"),
    "dataclass": (
        "@dataclass\nclass Base{variable}:\n    item: {hint}\n@dataclass\nclass Whole(Base): ...",
        "Whole",
        "Whole",
    ),
    "TypedDict": (
        "class Base{variable}(TypedDict):\n    item: {hint}\nclass Whole(Base): ...",
        "Whole",
        "lambda item: Whole(item=item)",
    ),
    "model": (
        "class Base{variable}(BaseModel):\n    item: {hint}\nclass Whole(Base): ...",
        "Whole",
        "lambda item: Whole.model_construct(item=item)",
    ),
}

# Each has the handler `put`. Those that store the value have `get` too.
USES = {
    "argument": """
        @app.on("put")
        async def put(request: Request, value: {whole}) -> None:
            got.append(value)
    """,
    "result": """
        @app.on("put")
        async def put(request: Request) -> {whole}:
            return given[0]
    """,
    "state": """
        keys = app.own_keys({whole}, durable=True, auto_create=False, idle=1)

        @app.on("put", once=True)
        async def put(request: Request) -> None:
            keys.of(request).state = given[0]

        @app.on("get", idempotent=True)
        async def get(request: Request) -> None:
            got.append(keys.of(request).state)
    """,
    "record": """
        records = app.own_keys(int, durable=True).records("lines", {whole})

        @app.on("put", once=True)
        async def put(request: Request) -> None:
            records.of(request).put(1, given[0])

        @app.on("get", idempotent=True)
        async def get(request: Request) -> None:
            got.append(await records.of(request).get(1))
    """,
    "reminder": """
        keys = app.own_keys(int, durable=True)

        @keys.on_reminder("due", once=True)
        async def due(request: Request, reminder: Reminder[{whole}]) -> None:
            got.append(reminder.data)

        @app.on("put", once=True)
        async def put(request: Request) -> None:
            await keys.of(request).remind("due", after=1, data=given[0])
    """,
    "declared error": """
        class Refused(Exception):
            def __init__(self, value: {whole}) -> None:
                self.value = value
                super().__init__("refused")

        app = Service(app.name, errors=[Refused])

        @app.on("put")
        async def put(request: Request) -> None:
            raise Refused(given[0])
    """,
    "route": """
        @app.on("put")
        async def put(request: Request, value: {whole}) -> {whole}:
            got.append(value)
            return given[0]
    """,
}
USES["contract"] = USES["route"]
REFUSED = "refused at its declaration"
_numbers = itertools.count()


class Program:
    """One use of one kind in one spelling, as a module of its own. So no import has resolved a lazy name."""

    def __init__(self, folder, use, kind, spelling, place):
        self.use, self.place = use, place
        annotation, *self.values, self.fitting, self.unfit = KINDS[kind]
        name = f"spelt_{next(_numbers)}"
        before, hint = SPELLINGS[spelling]
        around, whole, wrap = PLACES[place]
        variable = "[T: Kind]" if spelling == "bound" else ""
        parts = [
            COMMON,
            before.format(types=f"{name}_types"),
            around.format(hint=hint, variable=variable),
            f"app, given, got, wrap = Service({name!r}), [], [], {wrap}",
            textwrap.dedent(USES[use]).format(whole=whole.format(hint=hint)),
        ]
        (folder / f"{name}_types.py").write_text(f"{COMMON}{CLASSES}\nKind = {annotation}")
        (folder / f"{name}.py").write_text("\n".join(parts))
        importlib.invalidate_caches()
        self.module = importlib.import_module(name)
        self.types = importlib.import_module(f"{name}_types")

    async def outcomes(self, node):
        """Return what becomes of a value that fits, and of one that does not."""
        if self.use in ("route", "contract"):
            return await self._web_outcomes(node)
        return [await self._outcome(node, str(key), value) for key, value in enumerate(self.values)]

    def _give(self, source):
        self.module.given[:] = [self.module.wrap(eval(source, vars(self.types)))]
        self.module.got.clear()
        return self.module.given[0]

    async def _outcome(self, node, key, source):
        module, value = self.module, self._give(source)
        try:
            found = await node.call(module.put, key, *[value] * (self.use == "argument"))
        except SwimringError:
            return "refused"
        except module.Refused as error:
            found = error.value
        if self.use in ("state", "record", "reminder"):
            await trio.sleep(5)  # an idle key is unloaded
        if hasattr(module, "get"):
            await node.call(module.get, key)
        found = module.got[0] if module.got else found
        return "whole" if (found, repr(found)) == (value, repr(value)) else repr(found)

    async def _web_outcomes(self, node):
        service = self.module.app
        if self.use == "contract":
            service = contract_of(self.module, self.types).api
        found = []
        async with routes_on(node, api=service) as web:
            for item in self.fitting, self.unfit:
                self._give(self.values[0])
                value = item if self.place == "alone" else {"item": item}
                answer = await web.post(f"/api/{service.name}/put", {"value": value})
                found.append((answer.status, answer.json if answer.status == 200 else None, repr(self.module.got)))
        return found


def outcomes_by_spelling(folder, use, kind, place):
    found, programs = dict.fromkeys(SPELLINGS, REFUSED), {}
    for spelling in SPELLINGS:
        with suppress(ConfigError):
            programs[spelling] = Program(folder, use, kind, spelling, place)

    async def scenario():
        async with open_sim_cluster() as cluster:
            (machine,) = await cluster.start(1, *(program.module.app for program in programs.values()))
            for spelling, program in programs.items():
                with suppress(ConfigError):  # of a route or a contract
                    found[spelling] = await program.outcomes(machine.node)

    run_simulation(scenario, seed=0)
    return found


def may_be_refused(use, kind, place, spelling):
    if spelling == "bound":  # alone it is no type, and pydantic would show what it hides
        return place == "alone" or use == "contract" or (use == "route" and kind in HIDDEN_BY_MARKS)
    if spelling == "quoted name" and place == "alone":  # an expression has no module in which to look the name up
        return use in ("state", "record")
    # pydantic ignores an exclusion behind an alias.
    return "alias" in spelling and use in ("route", "contract") and (kind, place) == ("excluded", "model")


def cells():
    """CI has each use, each kind and each place. The release check has all their combinations."""
    for use, kind, place in itertools.product(USES, KINDS, PLACES):
        is_usual = place == "dataclass" and (use == "route" or kind == "class")
        is_usual |= use == "route" and kind == "masked field"
        if (kind, place) != ("excluded", "alone"):  # only a field can be left out
            yield pytest.param(use, kind, place, marks=() if is_usual else pytest.mark.release)


@pytest.mark.filterwarnings("ignore::pydantic.warnings.UnsupportedFieldAttributeWarning")
@pytest.mark.parametrize(("use", "kind", "place"), [*cells()])
def test_each_spelling_behaves_as_the_plain_one(tmp_path, monkeypatch, use, kind, place):
    monkeypatch.syspath_prepend(tmp_path)
    found = outcomes_by_spelling(tmp_path, use, kind, place)
    plain = found["plain"]
    if (use, kind) == ("contract", "masked"):  # a contract has no copy of a serializer
        assert plain == REFUSED
    elif use in ("route", "contract"):
        (status, answer, _got), (refusal, *_) = plain
        assert (status, refusal) == (200, 422)
        assert SECRET not in repr(answer)
    else:
        assert plain[0] == "whole"
    if kind == "constraint" and use in ("result", "declared error"):  # only pydantic checks these, in its own parts
        found = {spelling: outcome if outcome == REFUSED else outcome[0] for spelling, outcome in found.items()}
        plain = found["plain"]
    others = {spelling: outcome for spelling, outcome in found.items() if outcome != plain}
    assert others == {spelling: REFUSED for spelling in others if may_be_refused(use, kind, place, spelling)}
