"""Types that pydantic reads for the codec, in routes and contracts."""

import pytest

from swimring import ConfigError
from swimring.service import contract_source
from tests.support.values.written_contracts import check, contract_of, program, routes_on

LIBRARY = program("""
    from dataclasses import InitVar
    from pydantic import Discriminator, Tag

    @dataclass
    class File:
        name: str
        kind: Literal["file"] = "file"
        check: InitVar[bool] = False

    class Text(BaseModel):
        name: str
        kind: Literal["text"] = "text"

    class Turn(TypedDict):
        parts: Iterable[Text | File]

    def kind_of(part):
        return part["kind"] if isinstance(part, dict) else getattr(part, "kind", None)

    Part = Annotated[Annotated[File, Tag("file")] | Annotated[Text, Tag("text")], Discriminator(lambda x: kind_of(x))]
""")
FILE = {"name": "a", "kind": "file"}
BY_FUNCTION = 'Annotated[Annotated[File, Tag("file")] | Annotated[Text, Tag("text")], Discriminator(kind_of)]'


def echo_of(hint, classes=""):
    handler = f'@app.on("echo")\nasync def echo(request: Request, value: {hint}) -> {hint}: return value'
    return program(f"from {LIBRARY.__name__} import *\napp = Service('s')", classes, handler)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "sent", "written"),
    [
        ("File", FILE, ".File"),
        ("list[Part]", [FILE], ".Part]"),
        ("Turn", {"parts": [FILE]}, ".Turn"),
        ("dict[Any, Any]", {"a": 1}, "dict[typing.Any, typing.Any]"),
        ('Annotated[Text | File, Field(discriminator="kind")]', FILE, 'Discriminator("kind")'),
        (BY_FUNCTION, FILE, ".kind_of)"),
    ],
)
async def test_a_value_passes_the_routes_of_a_service_and_of_its_contract(cluster, hint, sent, written):
    module = echo_of(hint)
    contract = contract_of(module, LIBRARY)
    assert written in contract_source(module.app, [LIBRARY.__name__])
    assert check(contract, module) == ([], [])
    (one,) = await cluster.start(1, module.app)
    for service in (module.app, contract.api):
        async with routes_on(one.node, api=service) as web:
            assert (await web.post("/api/s/echo", {"value": sent})).json == sent
            assert (await web.post("/api/s/echo", {"value": 7})).status == 422
            assert (await web.fetch("GET", "/openapi.json")).status == 200


def test_a_contract_asks_for_the_import_of_a_class_that_only_pydantic_reads():
    with pytest.raises(ConfigError, match=r"File.*--import"):
        contract_of(echo_of("File"))


def test_a_contract_copies_a_model_whose_base_is_built_late():
    module = echo_of("Late", "class Base(BaseModel, defer_build=True): ...\nclass Late(Base): name: str")
    assert contract_of(module).Late(name="a").name == "a"
