"""The log names the field and the type of a wrong value, and only the caller's error quotes the value."""

import enum
import logging
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import pydantic
import pytest
import trio
import trio.lowlevel

from swimring import CallError, InvalidRequest, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows

CARD = "4111222233334444"


class Brand(enum.Enum):
    VISA = "visa"


class Payment(pydantic.BaseModel):
    number: Annotated[str, pydantic.Field(max_length=4)]


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl


class Cash(pydantic.BaseModel):
    kind: Literal["cash"]


class Voucher(pydantic.BaseModel):
    kind: Literal["voucher"]


class Order(pydantic.BaseModel):
    payment: Cash | Voucher = pydantic.Field(discriminator="kind")


class NotPaid(Exception):
    def __init__(self, order, reason):
        super().__init__(f"order {order}: {reason}")
        self.order = order


@dataclass
class Wallet:
    number: int = 0


@pytest.fixture(autouse=True)
def _log_everything(caplog):
    caplog.set_level(logging.DEBUG, "swimring")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, CARD),
        (int, f"', allowed is {CARD}"),
        (str, int(CARD)),
        (str, Decimal(CARD)),
        (int | None, CARD.encode()),
        (list[int], [CARD]),
        (dict[bytes, int], {CARD: 1}),
        (Literal["a"], CARD),
        (Brand, CARD),
        (UUID, CARD),
        (Annotated[int, pydantic.Field(lt=5)], int(CARD)),
        (Wallet, {"number": CARD}),
        (Payment, {"number": CARD}),
        (Link, {"url": CARD}),
        (Order, {"payment": {"kind": CARD}}),
    ],
)
async def test_a_wrong_argument_is_logged_by_its_field(cluster, caplog, hint, value):
    app = Service("bank")
    message = {"ns": "bank", "cmd": "charge", "card": value}

    @app.on("charge")
    async def charge(request: Request, card: hint) -> None: ...

    @app.on("check")
    async def check(request: Request) -> None:
        charge.load_arguments(message)  # its log line has a traceback, with all causes

    [one] = await cluster.start(1, app)
    await one.node.cast(message)
    await one.node.cast({"ns": "bank", "cmd": "check"})
    await trio.sleep(1)
    assert caplog.text.count("InvalidRequest: bank:charge: card") == 2
    assert CARD not in caplog.text


@pytest.mark.parametrize("mistake", ["result", "state", "argument", "in_a_task", "other_result", "other_argument"])
async def test_the_caller_gets_a_wrong_value_and_the_log_its_type(cluster, caplog, mistake):
    app = Service("bank")
    wallets = app.own_keys(Wallet, replicas=0)

    @app.on("result")
    async def result(request: Request, card: int = 0) -> int:
        return CARD

    @app.on("state", once=False)
    async def state(request: Request) -> None:
        wallets.of(request).state.number = CARD
        await wallets.of(request).checkpoint()

    @app.on("argument")
    async def argument(request: Request) -> None:
        await request.node.call(result, None, CARD)

    @app.on("in_a_task")
    async def in_a_task(request: Request) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request.node.call, result, None, CARD)

    @app.on("other_result")
    async def other_result(request: Request) -> None:
        await request.node.call(result, None)

    @app.on("other_argument")
    async def other_argument(request: Request) -> None:
        await request.node.request({"ns": "bank", "cmd": "result", "card": CARD})

    [one] = await cluster.start(1, app)
    message = {"ns": "bank", "cmd": mistake, "key": "ada"}
    await one.node.cast(message)
    with pytest.RaisesGroup(pytest.RaisesExc(CallError, match=CARD), allow_unwrapped=True):
        await one.node.request(message)
    assert "found str, allowed is int" in caplog.text
    assert CARD not in caplog.text


async def test_a_run_is_logged_as_stuck_without_the_result_of_its_step(cluster, caplog):
    orders = Workflows("orders")

    async def charge(step: Step) -> int:
        return CARD

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> None:
        await run.step(charge)

    [one] = await cluster.start(1, orders)
    await purchase.start(one.node, "o1")
    await trio.sleep(1)
    assert "found str, allowed is int" in caplog.text
    assert CARD not in caplog.text


async def test_the_log_keeps_hints_and_the_errors_of_the_program(cluster, caplog):
    app = Service("shop")

    async def look_up() -> int:
        return 3

    forgotten = look_up()

    @app.on("price")
    async def price(request: Request, count: int = 0) -> int:
        return forgotten

    @app.on("buy")
    async def buy(request: Request) -> None:
        try:
            await request.node.call(price, None, CARD)
        except InvalidRequest as error:
            raise RuntimeError("no price") from error

    [one] = await cluster.start(1, app)
    for handler in price, buy:
        with suppress(CallError):
            await one.node.call(handler, None)
    forgotten.close()
    assert "`await` is missing" in caplog.text
    assert "RuntimeError: no price" in caplog.text
    assert "in buy" in caplog.text
    assert CARD not in caplog.text


async def test_a_filter_of_the_log_gets_the_class_and_the_fields_of_an_error(cluster, caplog):
    app = Service("shop")

    @app.on("pay")
    async def pay(request: Request, card: int = 0) -> None:
        try:
            await request.node.call(pay, None, CARD)
        except InvalidRequest as error:
            raise NotPaid(7, error) from error

    [one] = await cluster.start(1, app)
    with pytest.raises(CallError, match=CARD):
        await one.node.call(pay, None)
    [logged] = [record.exc_info[1] for record in caplog.records if record.exc_info]
    assert (type(logged), logged.order, type(logged.__cause__)) == (NotPaid, 7, InvalidRequest)
    assert CARD not in f"{caplog.text} {logged!r} {logged.__cause__!r} {vars(logged.__cause__)}"
