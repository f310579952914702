"""A route sends only declared fields, and the route of a contract none that the route of its service hides."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError, Request, Service, asgi
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.suite.hypothesis_profiles import examples
from tests.support.values.written_contracts import contract_of, imported, program, routes_on

pytestmark = pytest.mark.slow

HEADS = {
    "dataclass": "@dataclass\nclass {}:",
    "checked": "@dataclass\nclass {}:\n def __post_init__(self): ...",
    "attrs": "@attrs.define\nclass {}:",
    "typed dict": "class {}(TypedDict):",
    "model": "class {}(BaseModel):\n _private: str = 'VALUE0'",
    "open model": "class {}(BaseModel, extra='allow'):\n _private: str = 'VALUE0'",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass\nclass {}:",
}


def returning(hint, value):
    return f"@app.on('get')\nasync def get(request: Request) -> {hint}: return {value}"


def raising(error):
    return f"@app.on('get')\nasync def get(request: Request) -> None: raise {error}"


def answers(running, *offered):
    """Return what the route ``get`` of each offered service answers, on a node with the ``running`` services."""

    async def scenario():
        async with open_sim_cluster() as cluster:
            (one,) = await cluster.start(1, *running)
            async with routes_on(one.node, **{f"r{at}": service for at, service in enumerate(offered)}) as web:
                return [(await web.post(f"/r{at}/{service.name}/get", {})).json for at, service in enumerate(offered)]

    return run_simulation(scenario, seed=1)


@pytest.mark.parametrize("kind", HEADS)
def test_an_answer_lacks_the_fields_that_a_newer_service_has_added(kind):
    head = HEADS[kind].format("Product") + "\n name: str"
    api = contract_of(program(head, returning("list[Product]", "[]")))
    new = program(f"{head}\n cost: int", returning("list[Product]", "[Product(name='tea', cost=7)]"))
    front = Service("front")

    @front.on("get")
    async def get(request: Request) -> list[api.Product]:
        return await request.node.call(api.get)

    assert answers([new.app, front], api.api, front) == [[{"name": "tea"}]] * 2


@pytest.mark.parametrize(
    ("alias", "hint"), [("ByName[K] = dict[K, api.User]", "ByName[str]"), ("ByName = dict[str, 'api.User']", "ByName")]
)
def test_an_answer_lacks_the_fields_of_a_newer_service_behind_an_alias(alias, hint):
    head = HEADS["open model"].format("User") + "\n name: str"
    api = contract_of(program(head, returning("User", "None")))
    front = program(
        f"import {api.__name__} as api\ntype {alias}", returning(hint, "{'a': api.User(name='ada', cost=7)}")
    )
    assert answers([front.app], front.app) == [{"a": {"name": "ada"}}]


def test_an_answer_lacks_the_fields_of_a_newer_service_beside_a_name_that_a_later_module_defines():
    api = contract_of(program(HEADS["open model"].format("User") + "\n name: str", returning("User", "None")))
    teams = imported(f"""import {api.__name__} as api
from pydantic import BaseModel
type Members = tuple[api.User, list["Group"]]
class Team(BaseModel): members: Members
""")
    front = program(
        f"from {teams.__name__} import Team, api\nclass Group(BaseModel): name: str\nTeam.model_rebuild()",
        returning("Team", "Team(members=(api.User(name='ada', cost=7), []))"),
    )
    assert answers([front.app], front.app) == [{"members": [{"name": "ada"}, []]}]


def test_a_model_of_the_program_itself_keeps_its_extra_fields():
    own = program(HEADS["open model"].format("Tags"), returning("Tags", "Tags(colour='red')"))
    assert answers([own.app], own.app, contract_of(own).api) == [{"colour": "red"}, {}]


ERRORS = {
    "fields": ("@dataclass\nclass Sold(Exception):\n left: {}", "\n cost: int"),
    "parameters": ("class Sold(Exception):\n def __init__(self, left: {}): vars(self).update(locals())", ", cost: int"),
}


@pytest.mark.parametrize("kind", ERRORS)
def test_an_error_lacks_the_fields_that_a_newer_service_has_added(kind):
    error, cost = ERRORS[kind]
    rest = "app.error(Sold)", raising("Sold(3, 777)")
    api = contract_of(program(error.format("int"), *rest))
    [problem] = answers([program(error.format(f"int{cost}"), *rest).app], api.api)
    assert (problem["error"], problem["detail"]) == ({"left": 3}, "3")


@pytest.mark.parametrize("kind", ERRORS)
def test_an_error_shows_no_excluded_private_or_secret_field(kind):
    user = HEADS["open model"].format("User") + "\n hash: str = Field(exclude=True)\n pin: SecretStr"
    own = program(user, ERRORS[kind][0].format("User"), "app.error(Sold)", raising("Sold(User(hash='H', pin='1'))"))
    for problem in answers([own.app], own.app, contract_of(own).api):
        assert (problem["error"], problem["detail"]) == ({"left": {"pin": "**********"}}, "Sold")


@pytest.mark.parametrize(
    ("added", "detail"), [("", "[User(age=3)]"), ("hash: str = Field('H', exclude=True)", "Banned")]
)
def test_the_text_that_a_service_has_composed_is_shown_only_if_all_its_fields_are(added, detail):
    user = "class User(BaseModel):\n age: int"
    error = "class Banned(Exception):\n def __init__(self, who: list[User]): super().__init__(who); self.who = who"
    rest = "@app.error", error, raising("Banned([User(age=3)])")
    [problem] = answers([program(f"{user}\n {added}", *rest).app], contract_of(program(user, *rest)).api)
    assert (problem["error"], problem["detail"]) == ({"who": [{"age": 3}]}, detail)


def test_the_text_of_an_error_lacks_a_field_that_its_default_excludes():
    own = program("@app.error", ERRORS["fields"][0].format("str = Field(exclude=True)"), raising("Sold('H')"))
    assert [one["detail"] for one in answers([own.app], own.app, contract_of(own).api)] == ["Sold"] * 2


def test_an_error_that_arrives_as_its_base_shows_no_field_of_its_own_class():
    base = "@app.error\nclass Refused(Exception): ..."
    new = program(base, "@app.error\n@dataclass\nclass Sold(Refused): cost: int", raising("Sold(777)"))
    [problem] = answers([new.app], contract_of(program(base, raising("Refused"))).api)
    assert (problem["status"], problem["error"], problem["detail"]) == (409, [], "Refused")


@pytest.mark.parametrize(
    ("base", "subclass", "content", "detail"),
    [
        ("class Refused(Exception): ...", "@dataclass\nclass Sold(Refused): cost: int", [], "Refused"),
        (
            "class Refused(Exception):\n def __str__(self): return f'for {self.args[0]}'",
            "@dataclass\nclass Sold(Refused): cost: int",
            [],
            "Refused",
        ),
        (
            "@dataclass\nclass Refused(Exception):\n def __str__(self): return repr(self)",
            "@dataclass\nclass Sold(Refused): cost: int",
            {},
            "Refused",
        ),
        ("class Refused(Exception): ...", "class Sold(Refused): ...", [777], "777"),
    ],
    ids=["args", "text", "typed base", "no fields"],
)
def test_a_front_that_passes_on_the_base_of_an_error_shows_no_more_than_the_contract(base, subclass, content, detail):
    new = program("@app.error", base, "@app.error", subclass, raising("Sold(777)"))
    api = contract_of(program("@app.error", base, raising("Refused")))
    front = Service("front", errors=[api.Refused])

    @front.on("get")
    async def get(request: Request) -> None:
        await request.node.call(api.get)

    for problem in answers([new.app, front], api.api, front):
        assert (problem["status"], problem["error"], problem["detail"]) == (409, content, detail)


MASKED = "Annotated[str, PlainSerializer(lambda _: '*')]"
METHOD = "\n @field_serializer('{}')\n def mask(self, value): return '*'"
SERIALIZERS = {
    "annotation": f"Card = list[{MASKED} | None]",
    "wrapping": "Card = Annotated[str, WrapSerializer(lambda value, write: '*')]",
    "method": "class Card(BaseModel):\n number: str" + METHOD.format("number"),
    "inherited": "class Base(BaseModel):" + METHOD.format("*") + "\nclass Card(Base): number: str",
    "whole": "class Card(BaseModel):\n number: str\n @model_serializer\n def mask(self): return {}",
    "condition": "class Card(BaseModel): number: str = Field(exclude_if=bool)",
    "root": "class Card(RootModel[str]):" + METHOD.format("root"),
    "whole root": "class Card(RootModel[str]):\n @model_serializer\n def mask(self): return '*'",
    "annotated root": f"Card = RootModel[{MASKED}]",
    "plain dataclass": "@dataclass\nclass Card:\n number: str" + METHOD.format("number"),
    "inherited entry": f"class Base(TypedDict):\n number: str{METHOD.format('number')}\nclass Card(Base): ...",
    "metadata": "@dataclass\nclass Card: number: str = field(metadata={'exclude': True})",
    "own schema": "class Mask:\n def __get_pydantic_core_schema__(self, kind, make): return make(kind)\n"
    "Card = Annotated[str, Mask()]",
    **{f"error with {kind}": f"Card = int\n@app.error\n{error.format(MASKED)}" for kind, (error, _) in ERRORS.items()},
}


@pytest.mark.parametrize("kind", SERIALIZERS)
def test_an_output_whose_serializer_the_contract_lacks_gets_no_route(kind):
    stream = "@app.on('each')\nasync def each(request: Request) -> AsyncIterator[Card]: yield"
    own = program(SERIALIZERS[kind], returning("Card", "None"), stream)
    asgi.routes(own.app)
    for endpoint in contract_of(own).api.endpoints:
        with pytest.raises(ConfigError, match=r"serializer.*--import"):
            asgi.routes(endpoint)


def test_a_serializer_that_is_imported_or_behind_an_excluded_field_or_of_an_input_leaves_the_route():
    own = program(SERIALIZERS["method"], returning("Card", "Card(number='1')"))
    assert answers([own.app], contract_of(own, own).api) == [{"number": "*"}]
    put = "@app.on('put')\nasync def put(request: Request, card: Card) -> User: ..."
    asgi.routes(
        contract_of(program(SERIALIZERS["method"], "class User(BaseModel): card: Card = Field(exclude=True)", put)).api,
        any_key=True,
    )


@pytest.mark.parametrize("kind", HEADS)
def test_an_excluded_field_reaches_programs_but_no_browser(kind):
    user = HEADS[kind].format("User") + "\n name: str\n hash: Annotated[str, Field(exclude=True)]"
    own = program(user, returning("User", "User(name='ada', hash='HASH')"))
    api = contract_of(own)
    assert answers([own.app], own.app, api.api) == [{"name": "ada"}] * 2
    assert "HASH" in repr(api.get.load_result(own.get.dump_result(own.User(name="ada", hash="HASH"))))


def test_a_contract_copies_the_fields_that_a_dataclass_of_pydantic_does_not_take():
    user = (
        HEADS["pydantic dataclass"].format("User") + "\n name: str\n hash: str = Field('H', init=False, exclude=True)"
    )
    own = program(user, returning("User", "User('ada')"))
    api = contract_of(own)
    assert api.get.load_result(own.get.dump_result(own.User("ada"))).hash == "H"
    assert answers([own.app], own.app, api.api) == [{"name": "ada"}] * 2


CONTAINERS = [("{}", "{}"), ("list[{}]", "[{}]"), ("dict[str, {}]", "{{'k': {}}}"), ("{} | None", "{}")]
MARKS = [*["'shown'"] * 12, *["Field(exclude=True)"] * 6, "Field(exclude_if=bool)", "PlainSerializer(lambda _: '*')"]


@st.composite
def services(draw):
    """Draw the source of a service, whose lines with ``# new`` its released version lacks. Each value is unique."""
    choose = draw(st.randoms(use_true_random=True)).choice  # evenly, so that few examples cover many mixtures
    classes = []
    hint, value = "str", "'VALUE1'"
    depth = choose([1, 2, 3])
    for level in range(1, depth + 1):
        kinds = [kind for kind in HEADS if kind != "attrs" or level == depth]  # pydantic refuses it inside a model
        around, filled = choose(CONTAINERS)
        inner, old, new = (choose(MARKS) for _ in range(3))
        secret = choose(["str", "SecretStr"])
        classes += [
            HEADS[choose(kinds)].format(f"C{level}"),
            f" inner: Annotated[{around.format(hint)}, {inner}]",
            f" old: Annotated[{secret}, {old}]",
            f" new: Annotated[str, {new}]  # new",
        ]
        hint = f"C{level}"
        value = f"{hint}(inner={filled.format(value)}, old={secret}('VALUE{level}1'), new='ADDED')"
    if error := choose([None, None, *ERRORS.values()]):
        return "\n".join([*classes, "@app.error", error[0].format(hint), raising(f"Sold({value})")])
    return "\n".join([*classes, returning(hint, value)])


@given(services())
@examples(30)
def test_the_route_of_a_contract_sends_no_field_that_the_route_of_the_service_hides(source):
    released = re.sub(r".*# new", "", source)
    api = contract_of(program(released)).api
    own = program(source).app
    try:
        of_service, of_contract = map(str, answers([own], own, api))
    except* ConfigError:
        assert re.search("exclude_if|Serializer", released)
    else:
        assert "HandlerFailed" not in of_service + of_contract
        assert "ADDED" not in of_contract
        assert set(re.findall(r"VALUE\d+", of_contract)) == set(re.findall(r"VALUE\d+", of_service))
