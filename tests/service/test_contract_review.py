"""``contract check`` compares what values mean, and `implements` does not."""

import dataclasses
import enum
import json

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError, Service, recipes
from swimring.codec import decode, encode
from swimring.service import ContractReview, contract_review, contract_source, contract_warnings
from swimring.service import service as service_module
from swimring.service.contracts import description
from tests.support.suite.hypothesis_profiles import examples
from tests.support.values.written_contracts import check, contract_of, imported, program

pytestmark = pytest.mark.slow

PUT = "@app.on('put')\nasync def put(request: Request, value: Value) -> None: ..."
GET = "@app.on('get')\nasync def get(request: Request) -> Value: ..."
KEEPING = PUT.replace(": Value", ": Annotated[Value, KeepUnknown]")
ROLES = "class Role(Enum): VIEWER = 1; EDITOR = 2", "class Role(Enum): VIEWER = 1; ADMIN = 2; EDITOR = 3"
ACCOUNT = "@dataclass\nclass Value:\n name: str"
GROWN = f"{ACCOUNT}\n blocked: bool = False"
WITH_CODE = f"{ACCOUNT}\n def __post_init__(self): ..."


def changed(before, after, *rest):
    return check(contract_of(program(before, *rest)), program(after, *rest))


@pytest.mark.parametrize(
    "hint",
    [
        "Role",
        "Role | int",
        "list[Role | None]",
        "dict[Role, str]",
        "dict[Role | int, str]",
        "Literal[Role.EDITOR] | None",
        "RootModel[Role]",
    ],
)
def test_a_renumbered_member_is_a_problem_wherever_its_enum_is(hint):
    problems, _ = changed(*ROLES, f"Value = {hint}", PUT)
    assert problems[-1].endswith(".EDITOR: its value is 2 for callers, but 3 for the handler")


@pytest.mark.parametrize(
    ("base", "before", "after", "problem"),
    [
        ("Flag", "READ = 1; WRITE = 2", "WRITE = 1; READ = 2", "READ: its value is"),
        ("StrEnum", "A = 'a'; B = 'b'", "A = 'b'; B = 'a'", "A: its value is"),
        ("Enum", "EDITOR = 2", "ADMIN = 2", "it arrives as"),
        ("NamedTuple", "lat: int; lon: int", "lon: int; lat: int", "lat: its position is"),
        ("Enum", "A = 1; B = 2", "B = 2; A = 1", ""),
        ("Enum", "EDITOR = 2", "AUTHOR = 2; EDITOR = 2", ""),
    ],
)
@pytest.mark.parametrize(
    "use",
    [PUT, GET, f"@app.error\n@dataclass\nclass No(Exception): why: Value\n{GET.replace('Value', 'int')}"],
    ids=["argument", "result", "error"],
)
def test_a_name_has_to_keep_its_value_or_position(base, before, after, problem, use):
    problems, warnings = changed(f"class Value({base}): {before}", f"class Value({base}): {after}", use)
    assert (bool(problems), warnings) == (bool(problem), [])
    assert problem in str(problems)


@pytest.mark.parametrize(
    ("source", "before", "after", "warning"),
    [
        (PUT.replace("Value", "int = 10"), "10", "20", "argument value: callers can leave it out"),
        (PUT.replace("Value", "Decimal = Field(Decimal(10))"), "10", "20", "another default"),
        (f"class Value(BaseModel): size: int = 10\n{PUT}", "10", "20", "argument value.size: callers can leave"),
        (
            f"class Value(BaseModel): pin: str | None\n{GET}",
            "None",
            "None = Field(exclude=True)",
            "result.pin: the service hides",
        ),
        (f"class Value(BaseModel): pin: str\n{GET}", "str", "SecretStr", "result.pin: the service hides"),
        (f"Value = RootModel[str]\n{GET}", "str", "Annotated[str, PlainSerializer(len)]", "result: the service hides"),
        (f"Value = int\n{PUT}", "'put'", "'put', once=True", "it has gained once=True"),
        (f"Value = list[str]\n{PUT}", "list", "set", "it arrives as a set"),
        (f"class Value(Enum): OLD = 'a'\n{PUT}", "OLD", "NEW", "value.OLD: it arrives as NEW"),
        (f"{ACCOUNT}\n{PUT}", ACCOUNT, WITH_CODE, "converts only with a mark"),
        (f"Value = str\n{PUT}", "str", "Wrapped", "converts only with a mark"),
        (f"{WITH_CODE}\n{KEEPING}\n{GET}", "Value", "Account", "its mark excepts other classes"),
    ],
    ids=lambda text: text[-20:],
)
def test_a_change_that_may_be_meant_is_a_warning(source, before, after, warning):
    new = source.replace(before, after)
    problems, warnings = changed(source, new)
    assert problems == []
    assert warning in warnings[-1]
    assert warning not in str(changed(new, new))


@pytest.mark.parametrize(
    ("before", "after", "is_once", "place"),
    [
        ("Value = int", "Value = float", True, "argument value:"),
        ("Value = list[int] | None", "Value = list[float | None] | None", True, "argument value[]:"),
        ("@dataclass\nclass Value: cents: int", "@dataclass\nclass Value: cents: float", True, "argument value.cents:"),
        ("Value = float", "Value = int | float", True, "argument value:"),
        ("Value = list[float]", "Value = list[Any]", True, "argument value[]:"),
        ("Value = int", "Value = float", False, None),
        ("Value = int", "Value = int | float", True, None),
        ("Value = float", "Value = float | None", True, None),
        ("Value = Literal[1] | float", "Value = Literal[1, 2] | float", True, None),
    ],
)
def test_an_int_that_becomes_a_float_is_a_warning_where_it_changes_the_ids_of_calls(before, after, is_once, place):
    problems, warnings = changed(before, after, PUT.replace("'put'", f"'put', once={is_once}"))
    assert problems == []
    assert [place in warning and "counts twice" in warning for warning in warnings] == [True] * (place is not None)


def test_a_field_may_have_the_name_of_the_options_of_a_model():
    own = program("@dataclass\nclass Job: model_config: str = 'small'", "class Value(BaseModel): job: Job", PUT)
    Service("s").implements(contract_of(own).put)(own.put.function)


def test_a_description_has_only_checksums_of_defaults():
    described = description(program(PUT.replace("Value", "str = 'tulip'")).put)
    assert "tulip" not in json.dumps(described)
    assert 0 <= described["parameters"]["defaults"]["value"] < 2**16
    assert changed(PUT.replace("Value", "int = 1"), PUT.replace("Value", "float = 1.0")) == ([], [])


# ------------------------------------------------------------------------------------ classes that are sent back


def test_a_class_that_is_taken_and_returned_may_grow_once_keep_unknown_is_released():
    reset = [
        "argument value.blocked: callers that send a result back reset it: first release the parameter with KeepUnknown"
    ]
    assert changed(ACCOUNT, GROWN, GET, PUT) == (reset, [])
    assert check(contract_of(program(ACCOUNT, GET, PUT)), program(GROWN, GET, KEEPING)) == (reset, [])
    for handlers in [GET, KEEPING], [GET], [PUT]:
        assert changed(ACCOUNT, GROWN, *handlers) == ([], [])
        assert list(contract_warnings(program(ACCOUNT, *handlers).app)) == []
    [warning] = contract_warnings(program(ACCOUNT, GET, PUT).app)
    assert warning.startswith("s:put: argument value: callers can send back a returned Value")


def test_only_parameters_that_the_program_can_change_get_the_advice_of_keep_unknown():
    value = program(ACCOUNT).Value
    for recipe in (
        recipes.KeyValue("s", value, replicas=1),
        recipes.Topics("s", value),
        recipes.Presence("s", value),
        recipes.Locks("s", replicas=1),
        recipes.Registry("s"),
    ):
        assert list(contract_warnings(recipe)) == []
    flows = recipes.Workflows("s")

    @flows.workflow("renew")
    async def renew(run, account: value) -> value: ...

    assert [one.split(": ")[:2] for one in contract_warnings(flows)] == [["s:renew", "argument account"]]


CHANGES = {"grown": (ACCOUNT, GROWN), "renumbered": [one.replace("Role", "Value") for one in ROLES]}


@pytest.mark.parametrize("change", CHANGES)
def test_implements_accepts_a_change_of_meaning(change):
    before, after = (program(one, GET, PUT) for one in CHANGES[change])
    Service("s").implements(contract_of(before).put)(after.put.function)


@pytest.mark.parametrize("change", CHANGES)
def test_letting_implements_compare_meaning_is_found(monkeypatch, change):
    monkeypatch.setattr(service_module, "breaks", lambda *both: contract_review._changed_meanings(*both, {"Value"}))
    with pytest.raises(ConfigError):
        test_implements_accepts_a_change_of_meaning(change)


@pytest.mark.parametrize("change", CHANGES)
def test_an_imported_type_is_compared_as_it_was_released(change):
    shared, newer = map(program, CHANGES[change])
    parts = f"from {shared.__name__} import Value", GET, PUT
    released = contract_source(program(*parts).app, [shared.__name__])
    assert check(imported(released), program(*parts)) == ([], [])
    assert ContractReview(imported(released).api).unrecorded == set()
    assert ContractReview(imported(released.rpartition("\n")[0]).api).unrecorded == {shared.__name__}
    shared.Value = newer.Value
    assert check(imported(released), program(*parts))[0]


# --------------------------------------------------------------------------------------------- any change that passes

HEADS = ["@dataclass\nclass {}:", "class {}(BaseModel):", "class {}(NamedTuple):"]
CONTAINERS = [("{}", "{}"), ("list[{}]", "[{}]"), ("dict[str, {}]", "{{'k': {}}}"), ("{} | None", "{}")]


@st.composite
def edited(draw, names):
    """Draw the names of a later version: often the same ones."""
    at = draw(st.integers(0, len(names) - 1))
    head, tail = names[:at], names[at:]
    edits = [[*names, "x"], [*head, "x", *tail], [*head, "x", *tail[1:]], head + tail[1:], tail + head]
    return draw(st.sampled_from([names] * 5 + edits))


@st.composite
def versions(draw):
    """Draw two versions of a type, each as its source and that of a value."""
    names = ["a", "b", "c"]
    base = draw(st.sampled_from(["Enum", "IntEnum", "Flag", "StrEnum"]))
    found = [(f"T0 = {base}('T0', {one})", f"T0.{draw(st.sampled_from(one))}") for one in (names, draw(edited(names)))]
    depth = draw(st.integers(0, 2))
    for level in range(1, depth + 1):
        head = draw(st.sampled_from(HEADS)).format(f"T{level}")
        around, filled = draw(st.sampled_from(CONTAINERS + [("dict[{}, int]", "{{{}: 0}}")] * (level == 1)))
        for at, fields in enumerate([names, draw(edited(names))]):
            source, value = found[at]
            lines = [source, head, f" inner: {around.format(f'T{level - 1}')}", *(f" {one}: int = 0" for one in fields)]
            given_fields = ", ".join(f"{one}={ord(one)}" for one in fields)
            found[at] = "\n".join(lines), f"T{level}(inner={filled.format(value)}, {given_fields})"
    return [(f"{source}\nValue = T{depth}", value) for source, value in found]


def meaning(value, path=""):
    """Return each scalar in a value by its path of names. A member of an enum means its name."""
    if isinstance(value, enum.Enum):
        return {path: value.name}
    if dataclasses.is_dataclass(value) or isinstance(value, pydantic.BaseModel):
        parts = vars(value).items()
    elif isinstance(value, tuple):
        parts = value._asdict().items()
    elif isinstance(value, (list, dict)):
        parts = enumerate([*value, *value.values()] if isinstance(value, dict) else value)
    else:
        return {path: value}
    return {place: one for name, part in parts for place, one in meaning(part, f"{path}.{name}").items()}


@pytest.mark.slow
@given(versions(), st.sampled_from([[PUT], [GET], [GET, PUT], [GET, KEEPING]]))
@examples(250)
def test_after_a_change_that_passes_each_value_arrives_with_its_names_and_values(both, handlers):
    (before, old_value), (after, new_value) = both
    api = contract_of(program(before, *handlers))
    new = program(after, *handlers)
    if check(api, new)[0]:
        assert before != after
        return

    def put(value):
        return new.put.load_arguments(decode(encode(api.put.message((value,)))))["value"]

    if handlers != [GET]:
        sent = eval(old_value, vars(api))
        assert meaning(sent).items() <= meaning(put(sent)).items()
    if GET in handlers:
        stored = eval(new_value, vars(new))
        received = api.get.load_result(decode(encode(new.get.dump_result(stored))))
        assert meaning(received).items() <= meaning(stored).items()
        assert handlers == [GET] or meaning(put(received)) == meaning(stored)


# ------------------------------------------------------------------------------------------ values given by position

TRANSFER = "@app.on('put')\nasync def put(request: Request, {}) -> None: ..."


@pytest.mark.parametrize(
    ("before", "after", "is_mixed_up"),
    [
        ("payer: str, payee: str", "payee: str, payer: str", True),
        ("payer: str, payee: str = ''", "payer: str, note: str = '', payee: str = ''", True),
        ("payer: str, payee: str", "payer: str, payee: str, note: str = ''", False),
    ],
)
def test_another_order_of_parameters_or_fields_is_a_warning_if_they_have_positions(before, after, is_mixed_up):
    for source, comma, has_positions in [
        (TRANSFER, ",", True),
        (TRANSFER.format("*, {}"), ",", False),
        (f"@dataclass\nclass Value: {{}}\n{PUT}", ";", True),
        (f"@dataclass(kw_only=True)\nclass Value: {{}}\n{PUT}", ";", False),
        (f"class Value(BaseModel): {{}}\n{PUT}", ";", False),
    ]:
        problems, warnings = changed(*(source.format(one.replace(",", comma)) for one in (before, after)))
        assert problems == []
        assert ("the order (payer, payee) has become" in str(warnings)) == (is_mixed_up and has_positions)


def test_all_parameters_that_lack_keep_unknown_share_one_warning():
    [warning] = contract_warnings(program(ACCOUNT, GET, PUT, PUT.replace("put", "save")).app)
    assert warning.startswith("s:put: argument value, s:save: argument value: callers can send back a returned Value:")
