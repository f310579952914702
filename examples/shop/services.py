"""Seats, wallets and orders, and the workflow that changes all three and charges a card."""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Literal

import httpx
from pydantic import Field

from swimring import NodeView, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows

HOLD_FOR = float(os.environ.get("HOLD_FOR", "600"))
"""Seconds that a buyer has to confirm."""
FEE = 150
"""Cents that are charged to the card. The ticket itself is paid from the wallet."""


class SeatTaken(Exception):
    """The seat does not exist, or is held or sold."""


class TooPoor(Exception):
    """The wallet has less than the price."""


class Declined(Exception):
    """The bank has refused the card."""


class Expired(Exception):
    """The buyer has not confirmed in time."""


# --------------------------------------------------------------------------------------------------------------- seats

Seat = Literal["free", "held", "sold"]


@dataclass
class SeatMap:
    """The seats of one event, as every visitor sees them."""

    cents: int = 0
    seats: dict[str, Seat] = field(default_factory=dict)


@dataclass
class Hold:
    """The order that keeps a seat."""

    customer: str
    order: str
    is_being_paid: bool = False


@dataclass
class Hall(SeatMap):
    """The seats of one event, and the holds by their seats."""

    holds: dict[str, Hold] = field(default_factory=dict)


events = Service("events", errors=[SeatTaken])
halls = events.own_keys(Hall, durable=True)


@events.internal
@events.on("create", once=True)
async def create(request: Request, cents: int, rows: int, columns: int) -> None:
    """Put an event on sale, unless it is."""
    hall = halls.of(request).state
    if not hall.seats:
        hall.cents = cents
        hall.seats = {f"{chr(65 + row)}{column + 1}": "free" for row in range(rows) for column in range(columns)}


@events.internal
@events.on("hold", once=True)
async def hold(request: Request, seat: str, by: Hold) -> int:
    """Keep a free seat for one buyer, and return its price."""
    hall = halls.of(request).state
    if hall.seats.get(seat) != "free":
        raise SeatTaken(seat)
    hall.seats[seat] = "held"
    hall.holds[seat] = by
    return hall.cents


@events.internal
@events.on("begin_payment", once=True)
async def begin_payment(request: Request, seat: str) -> None:
    halls.of(request).state.holds[seat].is_being_paid = True


@events.internal
@events.on("mark", once=True)
async def mark(request: Request, seat: str, status: Seat) -> None:
    hall = halls.of(request).state
    hall.seats[seat] = status
    hall.holds.pop(seat, None)


@events.on("map", idempotent=True)
async def seat_map(request: Request) -> AsyncIterator[SeatMap]:
    """Yield the seats, and again after each change."""
    async for hall in halls.of(request).changes():
        yield SeatMap(hall.cents, hall.seats) if hall else SeatMap()


@events.on("holds", idempotent=True)
async def my_holds(request: Request, customer: str) -> AsyncIterator[Hall]:
    """Yield the seats with the holds of one customer, and again after each change. A page needs only this stream."""
    async for hall in halls.of(request).changes():
        hall = hall or Hall()
        yield Hall(hall.cents, hall.seats, {seat: by for seat, by in hall.holds.items() if by.customer == customer})


# ------------------------------------------------------------------------------------------------------------- wallets

wallets = Service("wallets", errors=[TooPoor])
balances = wallets.own_keys(int, durable=True)


@wallets.on("credit", once=True)
async def credit(request: Request, cents: Annotated[int, Field(gt=0)]) -> None:
    balances.of(request).state += cents


@wallets.on("debit", once=True)
async def debit(request: Request, cents: Annotated[int, Field(gt=0)]) -> None:
    """Take money. It needs no table of debits, because `run.call` takes effect once."""
    own = balances.of(request)
    if own.state < cents:
        raise TooPoor(f"{cents - own.state} cents are missing")
    own.state -= cents


@wallets.on("balance", idempotent=True, shared=True)
async def balance(request: Request) -> int:
    return balances.of(request).state


# ------------------------------------------------------------------------------------------------------------- tickets


@dataclass
class Ticket:
    """A purchase that has succeeded. Its key is the receipt, because any buyer can reuse the id of an old order."""

    customer: str = ""
    event: str = ""
    seat: str = ""
    cents: int = 0
    receipt: str = ""
    bought: datetime | None = None


box_office = Service("tickets")
tickets = box_office.own_keys(Ticket, durable=True, find_by=[("customer", "bought")])


@box_office.on("issue", once=True)
async def issue(request: Request, ticket: Ticket) -> None:
    tickets.of(request).state = ticket


# -------------------------------------------------------------------------------------------------------------- orders

orders = Workflows("orders", errors=[SeatTaken, TooPoor, Declined, Expired], step_within=20)
confirmed = orders.signal("confirmed", str, public=True)
"""The card with which the buyer pays, or no text to give the seat back."""


@orders.resource
@asynccontextmanager
async def bank(_node: NodeView) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=os.environ.get("BANK", "http://127.0.0.1:8001"), trust_env=False) as client:
        yield client


async def charge(step: Step, card: str, cents: int) -> str:
    """Charge a card, and return the bank's receipt. After any error but `Declined`, swimring tries it again."""
    headers = {"Idempotency-Key": step.id}
    answer = await bank.of(step.node).post("/charges", json={"card": card, "cents": cents}, headers=headers)
    if answer.status_code == httpx.codes.PAYMENT_REQUIRED:
        raise Declined
    return str(answer.raise_for_status().json()["receipt"])


@orders.workflow("purchase")
async def purchase(run: WorkflowRun, event: str, seat: str, customer: str) -> Ticket | None:
    """Hold a seat until the buyer confirms, and then sell it. The result is null if the buyer gives it back."""
    async with AsyncExitStack() as undo:
        cents = await run.call(hold, event, seat, Hold(customer, run.id))
        undo.push_async_callback(run.call, mark, event, seat, "free")
        try:
            card = await run.wait(confirmed, within=HOLD_FOR)
        except TimeoutError:
            raise Expired from None
        if not card:
            return None
        await run.call(begin_payment, event, seat)
        await run.call(debit, customer, cents)
        undo.push_async_callback(run.call, credit, customer, cents)
        receipt = await run.step(charge, card, FEE)
        undo.pop_all()
    ticket = Ticket(customer, event, seat, cents, receipt, bought=await run.now())
    await run.call(credit, f"event:{event}", cents)
    await run.call(issue, receipt, ticket)
    await run.call(mark, event, seat, "sold")
    return ticket


services = [events, wallets, box_office, orders]
