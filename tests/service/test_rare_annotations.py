"""Annotations of other teams' code: inherited arguments, iterables, recursive aliases, names without a value."""

from datetime import datetime
from typing import get_type_hints

import pytest

from swimring import ConfigError, Serializer
from swimring.codec import ShapeError, compile_validator, compiler, decode
from swimring.service import contract_source
from swimring.service.contracts import description
from swimring.service.keys.reminders import ReminderEndpoint
from tests.support.values.written_contracts import check, contract_of, imported, program

GET = "@app.on('get')\nasync def get(request: Request) -> Value: ..."


@pytest.mark.parametrize(("decorator", "base"), [("@dataclass", ""), ("@attrs.define", ""), ("", "TypedDict, ")])
def test_a_subclass_inherits_the_arguments_of_its_generic_base(decorator, base):
    classes = f"""
    T = TypeVar("T")
    {decorator}
    class Page({base}Generic[T]): rows: list[T]
    {decorator}
    class Named(Page[int], Generic[T]): name: T
    {decorator}
    class Numbers(Named[str]): ...
    {decorator}
    class Value(Numbers): ...
    """
    own = program(classes, GET)
    for kind in own.Value, contract_of(own).Value:
        load = compile_validator(kind).load
        assert load({"rows": [1], "name": "a"}) == kind(rows=[1], name="a")
        with pytest.raises(ShapeError, match=r"rows\[0\].*allowed is int"):
            load({"rows": ["a"], "name": "a"})


def test_a_base_with_any_number_of_arguments_is_left_alone():
    base = "import typing\n@dataclass\nclass Row(Generic[*typing.TypeVarTuple('Ts')]): count: int"
    kind = program(base, "@dataclass\nclass Value(Row[int, str]): ...").Value
    assert compile_validator(kind).load({"count": 1}) == kind(1)


@pytest.mark.parametrize(("hint", "value"), [("Iterable[int]", "(1,)"), ("Enum('Status', {'A': 'a'}) | str", "'a'")])
def test_a_hidden_iterable_or_open_enum_is_neither_stored_nor_promised(hint, value):
    own = program(f"@dataclass\nclass Value: cached: {hint} = field(init=False, default={value})", GET)
    assert decode(Serializer(own.Value).dump(own.Value())) == {}
    assert "cached" not in contract_source(own.app) + str(description(own.get))


def test_the_order_of_an_open_enum_counts_only_in_a_model():
    own = program(
        "class Status(Enum): OPEN = 'open'",
        "@dataclass\nclass Plain: status: str | Status",
        "class Model(BaseModel): status: str | Status",
    )
    loaded = [compile_validator(kind).load({"status": "open"}).status for kind in (own.Plain, own.Model)]
    assert loaded == [own.Status.OPEN, "open"]


def test_an_iterable_is_refused_as_the_field_of_a_model():
    with pytest.raises(ConfigError, match=r"Value\.rows.*a list"):
        program("class Value(BaseModel): rows: Iterable[int]", GET)


def test_the_refusal_of_a_naive_datetime_has_advice():
    with pytest.raises(ShapeError, match=r"replace\(tzinfo=UTC\).*DateTime\(timezone=True\)"):
        compile_validator(datetime).dump(datetime.fromisoformat("2030-01-01"))


def test_a_recursive_alias_is_refused_in_one_line():
    alias = "type Value = list[Value] | int"
    own = program(alias, GET)
    with pytest.raises(ConfigError, match=r"\A.*an alias that contains itself.*\Z"):
        contract_source(own.app)


def test_writing_compiles_a_class_a_few_times_however_many_defaults_lead_to_it(monkeypatch):
    own = program("class Value(BaseModel):" + "".join(f"\n f{at}: 'Value | None' = None" for at in range(20)), GET)
    compiled = []
    struct = compiler.struct
    monkeypatch.setattr(compiler, "struct", lambda *given: compiled.append(given) or struct(*given))
    contract_source(own.app)
    assert len(compiled) < 10


def test_only_the_annotations_of_values_need_a_value():
    source = """
    from swimring.recipes import Workflows
    @app.on("get")
    async def get(request: Missing, count: int) -> int: ...
    @app.middleware
    async def around(request: Missing, call_next: Missing): ...
    @app.health_check(every=5)
    async def healthy(node: Missing): ...
    @app.own_keys(int, replicas=0).on_reminder("wake", once=False)
    async def wake(request: Missing, reminder: Missing): ...
    @Workflows("flows").workflow("buy")
    async def buy(run: Missing, count: int) -> int: ...
    """
    own = program(source)
    assert check(contract_of(own), own) == ([], [])
    with pytest.raises(ConfigError, match=r"Value.*TYPE_CHECKING"):
        program(GET)


def service_module(source, *, as_text):
    head = "import sys\nfrom dataclasses import dataclass\nfrom typing import Optional\n"
    head += "from swimring import Channel, Service"
    return imported(f"{'from __future__ import annotations' * as_text}\n{head}\napp = Service('s')\n{source}")


def handler_with(annotation):
    return f"@app.on('get')\nasync def get(request, tag: {annotation}) -> None: ..."


TAG = "@dataclass\nclass Tag: name: str\n"
LABEL = "@dataclass\nclass Label: name: str\n"


@pytest.mark.parametrize("as_text", [False, True])
def test_a_quoted_class_is_that_of_its_own_module(as_text):
    for _ in range(2):
        module = service_module(LABEL + handler_with("Optional['Label']"), as_text=as_text)
        assert module.get.signature.fields["tag"] == module.Label | None


def test_a_quoted_class_in_an_alias_of_the_same_module_is_that_of_this_module():
    note = "@dataclass\nclass Note: text: str\n"
    service_module(note + handler_with("Optional['Note']"), as_text=False)
    own = service_module(f"{note}Maybe = Optional['Note']\n" + handler_with("Maybe"), as_text=False)
    assert own.get.signature.fields["tag"] == own.Note | None


@pytest.mark.parametrize("as_text", [False, True])
def test_a_quoted_class_in_an_imported_alias_needs_an_import_unless_type_declares_the_alias(as_text):
    models = service_module(f"{TAG}Quoted = Optional['Tag']\ntype Declared = Tag | None", as_text=as_text)
    imports = f"from {models.__name__} import Declared, Quoted\n"
    with pytest.raises(ConfigError, match=r"Tag.*import what they name"):
        service_module(imports + handler_with("Quoted"), as_text=as_text)
    own = service_module(imports + TAG + handler_with("Declared"), as_text=as_text)
    assert compile_validator(own.get.signature.fields["tag"]).load({"name": "a"}) == models.Tag("a")


def test_the_search_for_an_alias_does_not_wake_a_lazy_object():
    lazy = "class Lazy({}):\n    def __getattribute__(self, name): raise RuntimeError(name)\n"
    source = lazy.format("") + "settings = Lazy()\n" + lazy.format("type(sys)") + "plots = Lazy('plots')\n"
    models = service_module(f"{LABEL}class Post: tag: Optional['Label']", as_text=False)
    get_type_hints(models.Post)
    own = service_module(LABEL + source + handler_with("Optional['Label']") + "\ndel settings, plots", as_text=False)
    assert own.get.signature.fields["tag"] == own.Label | None


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize("annotation", ["Chat", "'Chat'", "here.Chat"])
def test_an_alias_of_a_channel_is_a_channel(as_text, annotation):
    source = "Chat = Channel[str, int]\nhere = sys.modules[__name__]\n"
    module = service_module(
        f"{source}@app.on('talk')\nasync def talk(chat: {annotation}) -> None: ...", as_text=as_text
    )
    assert (module.talk.signature.receives, module.talk.signature.items) == (str, int)


ROOM = """
import functools
Chat = Channel[str, int]
def logged(function):
    async def wrapper(*arguments): return await function(*arguments)
    return functools.wraps(function)(wrapper)
class Room:
    async def plain(self, chat: Channel[str, int]) -> None: ...
    async def aliased(self, chat: Chat) -> None: ...
    @classmethod
    async def of_class(cls, chat: Channel[str, int]) -> None: ...
    @logged
    async def decorated(self, chat: Channel[str, int]) -> None: ...
"""


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize("method", ["plain", "aliased", "of_class", "decorated"])
def test_a_bound_method_takes_a_channel(as_text, method):
    module = service_module(f"{ROOM}talk = app.on('talk')(Room().{method})", as_text=as_text)
    assert (module.talk.signature.receives, module.talk.signature.items) == (str, int)


FLOW = """
from swimring.recipes.workflows.operations.signatures import signature_of
async def ship(step, tag: Optional['Label']) -> None: ...
found = signature_of(ship).hints['tag'].__args__[0]
"""


@pytest.mark.parametrize("as_text", [False, True])
def test_a_quoted_class_of_a_step_is_that_of_its_own_module(as_text):
    for _ in range(2):
        module = service_module(LABEL + FLOW, as_text=as_text)
        assert module.found is module.Label


@pytest.mark.parametrize("annotation", ["Chat", "'Chat'", "Talk[int, str]", "'Talk[int, str]'"])
def test_a_channel_may_stand_behind_a_type_statement(annotation):
    aliases = "type Chat = Channel[str, int]\ntype Talk[Sent, Received] = Channel[Received, Sent]"
    handler = "@app.on('chat')\nasync def chat(channel: {}) -> None: ..."
    written_out = program(handler.format("Channel[str, int]"))
    assert contract_source(program(aliases, handler.format(annotation)).app) == contract_source(written_out.app)


def test_a_generic_alias_as_a_state_needs_initial():
    with pytest.raises(ConfigError, match=r"initial of own_keys.*a function that returns the state"):
        program("type Bag[T] = list[T]", "app.own_keys(Bag[int], replicas=0)")
    program("type Bag[T] = list[T]", "app.own_keys(Bag[int], replicas=0, initial=list)")


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize(
    ("alias", "annotation"),
    [
        ("Due = Reminder[Tag]", "Due"),
        ("type Due = Reminder[Tag]", "Due"),
        ("type Due = Reminder['Tag']", "Due"),
        ("type Due[T] = Reminder[T]", "Due[Tag]"),
        ("type Of[Unused, T] = Reminder[T]\ntype Due = Of[int, Tag]", "Due"),
    ],
)
def test_the_data_of_a_reminder_has_its_type_behind_an_alias(alias, annotation, as_text):
    source = f"from swimring import Reminder\n{TAG}{alias}\nasync def ring(request, reminder: {annotation}): ..."
    own = service_module(source, as_text=as_text)
    assert ReminderEndpoint("ring", own.ring, once=True, shared=False).kind is own.Tag


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize(
    "alias",
    [
        "type Due = Reminder['DefinedLater']",
        "type Due = Reminder[sys.for_type_checkers]",
        "Due = Annotated[Reminder, 'any data']",
    ],
)
def test_a_reminder_takes_plain_data_if_its_alias_gives_no_single_type(alias, as_text):
    head = "from typing import Annotated\nfrom swimring import Reminder"
    own = service_module(f"{head}\n{alias}\nasync def ring(request, reminder: Due): ...", as_text=as_text)
    endpoint = ReminderEndpoint("ring", own.ring, once=True, shared=False)
    assert endpoint.load(endpoint.dump(1)) == 1


@pytest.mark.parametrize("as_text", [False, True])
def test_the_alias_of_a_request_need_not_have_a_value(as_text):
    source = "type Asked = sys.for_type_checkers\n@app.on('get')\nasync def get(request: Asked) -> None: ..."
    assert not service_module(source, as_text=as_text).get.has_items
