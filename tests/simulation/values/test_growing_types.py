"""A caller with an old contract meets new members of enums, new fields and new errors."""

import pytest

from swimring import HandlerFailed, InvalidRequest
from swimring.mux import decode_failure, encode_failure, error_kind
from tests.support.values.written_contracts import check, contract_of, program, routes_on

STORE = """
@app.on("get")
async def get(request: Request) -> Order: return orders[-1]
@app.on("put")
async def put(request: Request, order: Annotated[Order, KeepUnknown]) -> None: orders.append(order)
"""


@pytest.mark.parametrize("head", ["@dataclass\nclass Order:", "class Order(BaseModel):"])
@pytest.mark.parametrize(("plain", "known", "added"), [("str", "open", "held"), ("int", 1, 2)])
async def test_an_old_caller_sends_back_a_new_member_of_an_open_enum_and_a_new_field(
    cluster, head, plain, known, added
):
    status = f"class Status(Enum):\n _missing_ = classmethod(lambda kind, _: kind.OPEN)\n OPEN = {known!r}"
    order = f"{head}\n history: list[Status | {plain} | None]"
    old = program(status, order, STORE)
    new = program(f"{status}; HELD = {added!r}", f"{order}\n blocked: bool = False", STORE)
    new.orders = [new.Order(history=[*new.Status, None], blocked=True)]
    api = contract_of(old)
    assert check(api, new) == ([], [])
    (one,) = await cluster.start(1, new.app)
    for caller in api, old:
        got = await one.node.call(caller.get)
        assert got.history == [caller.Status.OPEN, added, None]
        await one.node.call(caller.put, None, got)
        assert new.orders[-1] == new.orders[0]
    async with routes_on(one.node, front=api.api) as web:
        shown = (await web.post("/front/s/get", {})).json
        assert shown == {"history": [known, added, None]}
        assert (await web.post("/front/s/put", {"order": shown})).status == 200
        await web.post("/front/s/put", {"order": shown | {"blocked": True}})
    assert new.orders[-1] == new.Order(history=[*new.Status, None]), "a browser can set no unknown field"


BASES = """
@app.error
class Refused(Exception): ...
@app.error
@dataclass
class Declined(Refused):
    cents: int
    def __str__(self): return f"{self.cents} cents were declined"
"""
ADDED = """
@dataclass
class Card: number: str
@app.error
@dataclass
class Expired(Declined): card: Card
@app.error
@dataclass
class Stolen(Refused): card: Card
@app.error
class Unrelated(Exception): ...
"""
PAY = """
app.own_keys(int, replicas=0)
@app.on("pay", once=True)
async def pay(request: Request, error: str) -> None: raise eval(error)
"""


async def test_an_error_arrives_as_the_nearest_class_that_the_caller_knows(cluster):
    new = program(BASES, ADDED, PAY)
    api = contract_of(program(BASES, PAY))
    (one,) = await cluster.start(1, new.app)
    expired = "Expired(5, Card('1'))"
    for is_repeated in False, True:
        with pytest.raises(api.Declined, match=r"^5 cents were declined$") as caught:
            await one.node.repeated_as("name", age=1).call(api.pay, "k", expired)
        assert (caught.value.cents, caught.value.__cause__.is_repeated) == (5, is_repeated)
    with pytest.RaisesGroup(api.Declined, api.Refused, HandlerFailed):
        await one.node.call(api.pay, "k", f"ExceptionGroup('', [{expired}, Stolen(Card('1')), Unrelated()])")
    with pytest.raises(new.Expired):
        await one.node.call(new.pay, "k", expired)
    assert str(api.Declined(5)) == "5", "as a fake raises it"


def test_an_error_with_declared_bases_is_no_fault_of_its_node():
    own = program(BASES, PAY)
    error = own.Declined(5)
    declare = own.pay._describe_error
    arrived = decode_failure(encode_failure(error, executed=True, declare=declare))
    assert (error_kind(error, declare), error_kind(arrived)) == ("declared", "declared")


async def test_the_error_of_a_workflow_arrives_as_the_nearest_class_also_in_another_workflow(cluster):
    flows = "from swimring.recipes import Workflows\napp = Workflows('{}')"
    buy = "@app.workflow('buy')\nasync def buy(run) -> None: raise Expired(5, Card('1'))"
    api = contract_of(program(flows.format("s"), BASES, buy))
    waiting = f"""
    import {api.__name__} as api
    @app.workflow("wait")
    async def wait(run) -> int:
        try: await run.call(api.buy_result, "r")
        except api.Declined as error: return error.cents
    """
    other = program(flows.format("other"), waiting)
    (one,) = await cluster.start(1, program(flows.format("s"), BASES, ADDED, buy).app, other.app)
    await one.node.call(api.buy, "r")
    with pytest.raises(api.Declined, match="5 cents"):
        await one.node.call(api.buy_result, "r")
    await other.wait.start(one.node, "w")
    assert await other.wait.result(one.node, "w") == 5


@pytest.mark.parametrize("money", ["@dataclass\nclass Order: cents: int = 1", "class Order(BaseModel): ..."])
def test_two_copies_of_a_class_stay_different_and_the_error_names_the_way_out(money):
    own = program(money, STORE)
    with pytest.raises(
        InvalidRequest, match=r"found Order, allowed is Order of another module.*contract write --import"
    ):
        contract_of(own).put.message((contract_of(own).Order(),))
    contract_of(own, own).put.message((own.Order(),))


async def test_an_iterable_travels_as_a_list(cluster):
    echo = "@app.on('echo')\nasync def echo(request, value: Iterable[Line] | None) -> Iterable[Line]: return value"
    own = program("class Line(BaseModel): count: int", echo)
    api = contract_of(own)
    (one,) = await cluster.start(1, own.app)
    assert await one.node.call(api.echo, None, (api.Line(count=1),)) == [api.Line(count=1)]
    async with routes_on(one.node, front=api.api) as web:
        assert (await web.post("/front/s/echo", {"value": [{"count": 1}]})).json == [{"count": 1}]
