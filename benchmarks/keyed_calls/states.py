"""The states that all systems store: an int, and carts of 1 kB and 30 kB in four kinds of classes."""

from dataclasses import dataclass

from pydantic import BaseModel, Field, TypeAdapter, field_validator


@dataclass
class DataLine:
    sku: str
    title: str
    quantity: int
    cents: int


@dataclass
class DataCart:
    customer: str
    count: int
    lines: list[DataLine]


class ModelLine(BaseModel):
    sku: str
    title: str
    quantity: int
    cents: int


class ModelCart(BaseModel):
    customer: str
    count: int
    lines: list[ModelLine]


class CheckedLine(ModelLine):
    quantity: int = Field(ge=0)


class CheckedCart(ModelCart):
    count: int = Field(ge=0)
    lines: list[CheckedLine]


class ValidLine(ModelLine):
    @field_validator("quantity")
    @classmethod
    def refuse_negative(cls, quantity):
        if quantity < 0:
            raise ValueError("a negative quantity")
        return quantity


class ValidCart(CheckedCart):
    lines: list[ValidLine]


class State:
    """A type with its first value, and the JSON in which the peers store it."""

    def __init__(self, kind, fields):
        self.kind = kind
        self.fields = fields
        self._adapter = TypeAdapter(kind)

    def first(self):
        return self._adapter.validate_python(self.fields)

    def load(self, text):
        return self._adapter.validate_json(text) if text else self.first()

    def dump(self, value):
        return self._adapter.dump_json(value)


def cart_fields(length):
    lines = [{"sku": f"sku-{n:05}", "title": f"an article {n:05}", "quantity": 2, "cents": 1999} for n in range(length)]
    return {"customer": "ada", "count": 0, "lines": lines}


CARTS = {"data": DataCart, "model": ModelCart, "checked": CheckedCart, "valid": ValidCart}
LINES = {"1k": 17, "30k": 520}
STATES = {"int": State(int, 0)}
STATES |= {name + size: State(kind, cart_fields(LINES[size])) for size in LINES for name, kind in CARTS.items()}


def count_of(value):
    return value if isinstance(value, int) else value.count


def incremented(value):
    if isinstance(value, int):
        return value + 1
    value.count += 1
    return value
