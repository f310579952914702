"""What all systems share: the orders, the three roles, and the lines between a process and the benchmark."""

import enum
import gc
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio
from pydantic import BaseModel, TypeAdapter

LINES = {0.3: 0, 1: 6, 3: 22, 10: 75, 50: 380}
"""The lines of an order, by its kilobytes in CBOR."""
CALLS = {"pricing": None, "orders": "pricing", "shop": "orders"}
"""Each role, with the one that it calls."""
AT_A_TIME = 16
TIME_LIMIT = 120.0


class Status(enum.Enum):
    OPEN = "open"
    PACKED = "packed"


class Dataclass:
    def __init_subclass__(cls):
        dataclass(cls)


def order_class(base):
    class Address(base):
        street: str
        city: str
        country: str

    class Customer(base):
        name: str
        email: str
        address: Address

    class Line(base):
        sku: str
        title: str
        quantity: int
        price: Decimal
        weight: float
        status: Status
        tags: list[str]
        note: str | None = None

    class Order(base):
        id: UUID
        placed: datetime
        customer: Customer
        lines: list[Line]
        express: bool = False

    return Order


CLASSES = {"dataclasses": order_class(Dataclass), "models": order_class(BaseModel)}


def line_fields(number):
    fields = {
        "sku": f"TEA-{number:06}",
        "title": f"Black tea, box number {number}",
        "quantity": number % 5 + 1,
        "price": Decimal(250 + number).scaleb(-2),
        "weight": number + 0.5,
        "status": "packed" if number % 3 else "open",
        "tags": ["food", "fragile"],
    }
    return fields if number % 4 else fields | {"note": "leave at door"}


def order_fields(lines):
    address = {"street": "1 Example Avenue", "city": "Exampleville", "country": "FR"}
    return {
        "id": UUID(int=3**70),
        "placed": datetime(2026, 3, 2, 10, 30, 15, 250_000, UTC),
        "customer": {"name": "A customer", "email": "customer@example.org", "address": address},
        "lines": [line_fields(number) for number in range(lines)],
    }


def typed_orders(kind):
    adapter = TypeAdapter(CLASSES[kind])
    return {lines: adapter.validate_python(order_fields(lines)) for lines in LINES.values()}


def summed(order):
    """Read each line, as every receiver does, and return the order."""
    sum([line.quantity * line.price for line in order.lines])
    return order


def unsampled_tracing():
    return TracerProvider(sampler=ParentBasedTraceIdRatio(0))


def report_started():
    gc.freeze()  # all systems collect garbage as `swimring run` does
    gc.set_threshold(50_000)
    report_done()


def report_done():
    print("done", flush=True)  # noqa: T201
