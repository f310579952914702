"""Contracts that are written from services: they fit their service, pass the checkers, and run no text."""

import ast
import dataclasses
import enum
import importlib
import subprocess
import sys
import types
from datetime import date, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import TypedDict
from uuid import UUID, uuid4

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError, Request, Service, recipes, upgrade
from swimring.codec import TypeSource, register
from swimring.codec.schemas import type_source
from swimring.service import contract_source, question_about, requested_description
from swimring.service.contracts import breaks, description
from tests.support.values import contract_types, written_contracts
from tests.support.values.written_contracts import imported, program

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"


def written(service, shared=()):
    """Return the imported contract of a service, having checked the service against it."""
    module = imported(contract_source(service, shared))
    for one in module.api.endpoints:
        assert breaks(description(one), requested_description([service], question_about(one))) == [], one
    return module


def taking(kind, *, cmd="run", about=None, errors=()):
    async def run(request: Request, value: kind) -> kind: ...

    run.__doc__, service = about, Service("s", errors=errors)
    service.on({"cmd": cmd})(run)
    return service


@pytest.fixture(scope="module")
def services():
    """Each service of the examples and each recipe, by a name for its module."""

    async def load(key: str) -> contract_types.Price: ...

    value = contract_types.Line
    found = {
        "everything": contract_types.app, "store": recipes.KeyValue("store", value, replicas=1),
        "counters": recipes.KeyValue("counters", int, replicas=1), "topics": recipes.Topics("topics", value),
        "presence": recipes.Presence("presence", value), "locks": recipes.Locks("locks", replicas=1),
        "cache": recipes.Cache("cache", contract_types.Price, load=load, fresh_for=60),
        "sets": recipes.Sets("sets", str, replicas=1), "ranking": recipes.SortedSets("ranking", str, replicas=1),
        "registry": recipes.Registry("registry"), "jobs": recipes.Schedule("jobs", replicas=1),
        "flows": recipes.Workflows("flows"),
    }  # fmt: skip
    public = (getattr(recipes, name) for name in recipes.__all__)
    assert {one for one in public if issubclass(one, Service)} <= {type(one) for one in found.values()}
    projects = [EXAMPLES / "carts", *(one.parent for one in EXAMPLES.glob("mesh/**/pyproject.toml"))]
    before = set(sys.modules)
    with pytest.MonkeyPatch.context() as patch:
        for folder in projects:
            patch.syspath_prepend(folder)
        for file in sorted(EXAMPLES.rglob("*.py")):
            if file.stem.startswith(("test_", "conftest", "__")):
                continue
            dotted = ".".join(file.relative_to(ROOT).with_suffix("").parts)
            module = importlib.import_module(file.stem if file.parent in projects else dotted)
            for name, one in vars(module).items():
                if isinstance(one, Service) and one not in found.values():
                    found[f"of_{file.stem}_{name}"] = one
        yield found
    for name in {file.stem for folder in projects for file in folder.glob("*.py")} - before:
        sys.modules.pop(name, None)  # other tests have modules with such names


@pytest.mark.slow
def test_each_example_and_recipe_passes_against_its_written_contract(services):
    assert len(services) > 30
    for service in services.values():
        module = written(service)
        fixed = [one.cmd for one in service.endpoints if one.pattern.matches(one.pattern.literals) and one.cmd]
        assert [one.cmd for one in module.api.endpoints] == [cmd for cmd in fixed if not cmd.startswith("swimring.")]
        packages = {one.__name__ for one in vars(module).values() if isinstance(one, types.ModuleType)}
        assert packages - sys.stdlib_module_names <= {"swimring", "pydantic", "annotated_types", "typing_extensions"}
    shop = written(services["of_services_orders"])
    assert (shop.purchase.once, shop.purchase_result.cmd) == (True, "purchase.result")


WITH_MARKS = """
@app.error
class Late(Exception):
    def __str__(self): return "late"
class User(BaseModel):
    hash: str = Field(exclude=True)
    card: Annotated[str, PlainSerializer(len)]
@app.on("find")
async def find(request: Request, names: Iterable[Wrapped]) -> User: ...
"""


def test_the_written_modules_pass_the_checkers_as_they_are(request, tmp_path):
    if not request.config.getoption("checkers"):
        pytest.skip("it needs ruff, mypy and pyright: nox -s types")
    for name, service in request.getfixturevalue("services").items():
        (tmp_path / f"{name}_api.py").write_text(contract_source(service) + "\n")
    (tmp_path / "marked_api.py").write_text(contract_source(program(WITH_MARKS).app) + "\n")
    (tmp_path / "pyrightconfig.json").write_text(f'{{"extraPaths": ["{ROOT}"]}}')
    mypy = "mypy", "--strict", "--config-file=", f"--cache-dir={ROOT / '.mypy_cache' / 'contracts'}", tmp_path
    pyright = "pyright", "--pythonpath", sys.executable, "--project", tmp_path
    problems = []
    for cwd, command in ((tmp_path, ("ruff", "check", "--isolated", "--no-cache")), (ROOT, mypy), (ROOT, pyright)):
        done = subprocess.run([sys.executable, "-m", *command], cwd=cwd, capture_output=True, text=True, check=False)
        problems += [done.stdout + done.stderr] * bool(done.returncode)
    assert not problems, "\n".join(problems)


@pytest.fixture(scope="module")
def api():
    return written(contract_types.app)


def test_copies_keep_fields_defaults_and_bounds_but_no_code(api):
    assert dataclasses.is_dataclass(api.Line)
    assert api.Line("") == api.Line("", [], api.Size.SMALL, api.Rights(3), api.Spaced["two words"])
    assert (api.Hiding().datetime, api.Hiding().later) == (date(2020, 1, 2), timedelta(hours=1))
    assert (api.Patch().amount, api.Patch().note, api.Point_(1).y) == (Decimal("1.50"), None, 0)
    assert not hasattr(api.Price, "doubled")
    assert not hasattr(api.Patch, "lower")
    for wrong in ({"name": "A"}, {"amount": Decimal("0.001")}, {"pets": [{"kind": "cat", "lives": 0}]}):
        with pytest.raises(pydantic.ValidationError):
            api.Patch(**wrong)


def test_a_collection_keeps_its_default_if_each_item_can_be_written():
    class Extra(enum.Enum):
        SEAT = 1
        LIGHT = 2

    class Ride(pydantic.BaseModel):
        none: frozenset[Extra] = frozenset()
        fixed: frozenset[str] = frozenset({"b", "a"})
        extras: set[Extra] = {Extra.SEAT, Extra.LIGHT}
        prices: dict[Extra, list[Decimal]] = {Extra.SEAT: [Decimal("1.50")]}
        ids: tuple[UUID, ...] = (UUID(int=1),)

    api = written(taking(Ride))
    assert api.Ride(ids=Ride().ids).model_dump(exclude={"ids"}) == {
        "none": frozenset(),
        "fixed": {"a", "b"},
        "extras": {api.Extra.SEAT, api.Extra.LIGHT},
        "prices": {api.Extra.SEAT: [Decimal("1.50")]},
    }
    assert api.Ride.model_fields["ids"].is_required()


def test_a_computed_default_becomes_required(api):
    assert api.Category(id=UUID(int=1)).name == contract_types.Category.name
    with pytest.raises(TypeError, match="'id'"):
        api.Category()
    assert api.list_.signature.required == {"after", "within"}


def test_promises_bases_of_errors_and_docstrings_are_kept(api):
    assert (api.api.contract, api.order.once, api.watch.idempotent, api.patch.once) == (True, True, True, False)
    assert (api.SoldOut.__bases__, api.api.errors.declared) == (
        (api.ShopError, LookupError),
        (api.SoldOut, api.TooDear, api.Closed),
    )
    assert (api.order.__doc__, api.Size.__doc__) == (contract_types.order.__doc__, "How large it is.")
    assert api.count not in api.api.public_endpoints
    assert '# Left out, since it has no fixed command: "everything:' in contract_source(contract_types.app)


@pytest.mark.slow
def test_the_contract_of_a_written_contract_is_the_same():
    contract = written(taking(contract_types.Patch | None, errors=[contract_types.SoldOut]))
    assert contract_source(contract.api) == contract_source(written(contract.api).api)


@pytest.mark.slow
async def test_a_caller_with_the_contract_calls_the_service(cluster, api):
    (node,) = await cluster.start(1, contract_types.app)
    assert await node.node.call(api.patch, "k", api.Patch(name="a")) == ["name"], "a model sends no defaults"
    with pytest.raises(api.SoldOut) as caught:
        await node.node.call(api.order, "k", [api.Line("tea")], api.Price(3))
    assert (caught.value.sku, caught.value.left) == ("tea", 3)


def test_upgrades_are_copied():
    module = written(taking(contract_types.Price))
    assert module.run.load_result({"euros": Decimal("1.5")}) == module.Price(150)


FACTOR = 100


def by_a_global(fields):
    return {"cents": fields["euros"] * FACTOR}


def by_a_nested_global(fields):
    return {name: value * FACTOR for name, value in fields.items()}


def by_a_default(fields, factor=FACTOR):
    return {"cents": fields["euros"] * factor}


def by_an_import(fields):
    from tests.support.values.contract_types import to_cents

    return to_cents(fields)


@pytest.mark.parametrize("up", [by_a_global, by_a_nested_global, by_a_default, by_an_import, lambda fields: fields])
def test_an_upgrade_that_needs_the_program_is_refused(up):
    with pytest.raises(ConfigError, match=r"needs more than its own source.*--import"):
        contract_source(taking(upgrade(2, up)(dataclasses.make_dataclass("Price", [("cents", int)]))))


class Share(Fraction):
    pass


def test_a_registered_type_is_refused_unless_its_module_is_imported():
    register(Share, dump=str, load=Share)
    with pytest.raises(ConfigError, match=r"Share: .*a registered type.*--import"):
        contract_source(taking(Share))
    assert f"value: {__name__}.Share" in contract_source(taking(Share), [__name__])


def test_the_types_of_a_shared_module_are_imported():
    module = written(contract_types.app, ["tests.support"])
    assert module.patch.signature.fields["change"] is contract_types.Patch
    assert module.api.errors.declared == contract_types.app.errors.declared


# ------------------------------------------------------------------------------------------------------ text stays text

AWKWARD = [
    "x: int = print('ran') #", '"""\nprint("ran")\n"""', "a\\", "a\rprint('ran')", "²x", "ﬁle", "class", "list",
    "swimring", "typing", "api", "__x", "\x00", "a b", "None", "1", "ns:other", "\u202e", "x'\"",
]  # fmt: skip
TEXTS = st.sampled_from(AWKWARD) | st.text(st.characters(codec="utf-8"), min_size=1, max_size=8)


def check_text(text):
    keyed = TypedDict("Keyed", {text: int})
    choice = enum.Enum("Choice", {f"{text}x": text})
    holder = dataclasses.make_dataclass(
        "Holder", [("keyed", keyed), ("text", str, text), ("one", choice, choice(text))]
    )
    holder.__doc__, holder.__name__ = text, text.replace("\x00", "")
    service = taking(holder, cmd=text, about=text)
    service.on({"cmd": str, text + "x": 1})(service.endpoints[0].function)
    calls = (one.func for one in ast.walk(ast.parse(contract_source(service))) if isinstance(one, ast.Call))
    assert {getattr(one, "attr", one) for one in calls} <= {"Service", "on", "TypedDict", "Enum"}
    module = written(service)
    (endpoint,) = module.api.endpoints
    copy = endpoint.signature.result
    assert (endpoint.cmd, copy({}).text, copy({}).one.value) == (text, text, text)
    assert endpoint.load_result({"keyed": {text: 1}}).keyed == {text: 1}
    assert not {"list", "None"} & vars(module).keys()
    assert isinstance(getattr(module, "swimring", ast), types.ModuleType)


@pytest.mark.parametrize("text", AWKWARD)
def test_awkward_names_defaults_and_docstrings_stay_text(text):
    check_text(text)


@pytest.mark.slow
@given(TEXTS)
def test_any_text_stays_text(text):
    check_text(text)


def test_a_default_is_not_written_by_its_own_repr():
    class Sly(str):
        __slots__ = ()

        def __repr__(self):
            return "print('ran')"

    assert "ran" not in contract_source(taking(dataclasses.make_dataclass("Holder", [("text", str, Sly())])))


@pytest.mark.parametrize(
    "kind",
    [
        *(pydantic.create_model("Odd", **{name: (int, 0)}) for name in ("a b", "\ufb01le", "class")),
        enum.Enum("Ids", {"FIRST": UUID(int=1)}),
    ],
)
def test_a_field_or_an_enum_value_that_cannot_be_written_is_refused(kind):
    with pytest.raises(ConfigError, match="--import"):
        contract_source(taking(kind))


# --------------------------------------------------------------------------------------------------------- planted bugs


def test_a_copied_value_of_a_factory_is_found(monkeypatch):
    monkeypatch.setattr(type_source, "_default_of", lambda field: field.factory() if field.factory else field.default)
    holder = dataclasses.make_dataclass("Holder", [("id", str, dataclasses.field(default_factory=lambda: uuid4().hex))])
    assert written(taking(holder)).Holder().id, "each caller would send the same id"
    monkeypatch.undo()
    with pytest.raises(TypeError, match="'id'"):
        written(taking(holder)).Holder()


def test_a_model_that_is_copied_as_a_dataclass_is_found(monkeypatch):
    def sent():
        module = written(taking(pydantic.create_model("Change", name=(str, ""), note=(str, ""))))
        return module.run.message((module.Change(name="a"),))["value"]

    def as_dataclass(source, found, name):
        found.parses = False
        return copy(source, found, name)

    copy = TypeSource._struct
    assert sent() == {"name": "a"}
    monkeypatch.setattr(TypeSource, "_struct", as_dataclass)
    assert sent() == {"name": "a", "note": ""}


def test_a_name_that_is_written_unchecked_is_found(monkeypatch):
    monkeypatch.setattr(type_source, "is_bare", lambda _name: True)
    assert "\n    x: int = print('ran') #" in contract_source(taking(TypedDict("Keyed", {AWKWARD[0]: int})))
    with pytest.raises((AssertionError, SyntaxError)):
        check_text(AWKWARD[0])


@pytest.mark.slow
async def test_an_error_of_a_contract_has_the_fields_of_its_base_which_is_made_only_for_that(cluster):
    module = written_contracts.program("""
    made = []

    @app.error
    class ShopError(Exception):
        def __init__(self, status: int) -> None:
            self.status = status
            made.append(type(self).__name__)

    @app.error
    class SoldOut(ShopError):
        def __init__(self, item: str) -> None:
            super().__init__(409)
            self.item = item

    @app.on("buy")
    async def buy(request: Request) -> None:
        raise SoldOut("tea")
    """)
    (one,) = await cluster.start(1, module.app)
    for caller in module, written_contracts.contract_of(module):
        with pytest.raises(caller.SoldOut) as raised:
            await one.node.call(caller.buy)
        assert (raised.value.item, raised.value.status) == ("tea", 409)
    assert set(module.made) == {"SoldOut"}
