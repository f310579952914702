"""``swimring call`` reads NAME=VALUE by the schema of the handler."""

from __future__ import annotations

import json
import math
import os
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import pytest

from swimring import Channel, ConfigError, Service
from swimring.cli.cluster.call import InputFiles, parse_arguments
from swimring.codec import Schemas, compile_validator
from swimring.service import requested_description
from tests.support.values.value_types import Card, Cash, Rank, User


def read(hint, text):
    schemas = Schemas()
    schema = {"parameters": {"properties": {"x": schemas.of(hint)}}, "$defs": schemas.definitions}
    return compile_validator(hint).load(parse_arguments([f"x={text}"], schema)["x"])


@pytest.mark.parametrize(
    ("hint", "text", "value"),
    [
        (str, "8001", "8001"),
        (str, "1.10", "1.10"),
        (str, "true", "true"),
        (str, "True", "True"),
        (Any, "True", "True"),
        (str | None, "None", "None"),
        (Literal["True", "no"], "True", "True"),
        (bool, "True", True),
        (bool | None, "False", False),
        (date | None, "None", None),
        (str, "NaN", "NaN"),
        (str, '{"a": 1}', '{"a": 1}'),
        (str, "[draft] a", "[draft] a"),
        (str, '"quoted"', "quoted"),
        (str, "9" * 5000, "9" * 5000),
        (str | None, "8001", "8001"),
        (str | None, "null", None),
        (str | int, "8001", 8001),
        (Literal["1", "2"], "1", "1"),
        (Rank, "2", Rank.HIGH),
        (float, "0.5", 0.5),
        (float, "-Infinity", -math.inf),
        (Any, "[0.5]", [0.5]),
        (Decimal, "0.10000000000000000001", Decimal("0.10000000000000000001")),
        (Decimal | None, '"19.99"', Decimal("19.99")),
        (list[Decimal], '[1, 0.10, "2"]', [Decimal(1), Decimal("0.10"), Decimal(2)]),
        (bytes, "1234", b"\x12\x34"),
        (bytes, "00FF", b"\x00\xff"),
        (UUID, f"{UUID(int=255)}".upper(), UUID(int=255)),
        (UUID | str, f"{UUID(int=1)}", f"{UUID(int=1)}"),
        (datetime, "2026-12-25 10:00z", datetime(2026, 12, 25, 10, tzinfo=UTC)),
        (date | datetime, "2026-12-25", date(2026, 12, 25)),
        (timedelta, "PT1M", timedelta(minutes=1)),
        (timedelta, "1.5", timedelta(seconds=1.5)),
        (tuple[bytes, Decimal], '["ff", 1]', (b"\xff", Decimal(1))),
        (dict[bytes, UUID], f'{{"ff": "{UUID(int=1)}"}}', {b"\xff": UUID(int=1)}),
        (dict[int, Decimal], '{"1": "2"}', {1: Decimal(2)}),
        (Card | Cash, '{"method": "cash", "amount": 1.50}', Cash(amount="1.50")),
        (User, '{"name": "A", "homeAddress": {"zipCode": "8001"}}', User(name="A", homeAddress={"zipCode": "8001"})),
    ],
    ids=lambda one: str(one)[:30],
)
def test_a_value_is_read_as_its_annotation_says(hint, text, value):
    found = read(hint, text)
    assert (found, type(found)) == (value, type(value))


@pytest.mark.parametrize(
    ("hint", "text", "message"),
    [
        (Decimal, "19,99", "argument x: found '19,99'; allowed is a decimal number such as 19.99"),
        (Decimal, "NaN", "a decimal number"),
        (bytes, "hello", "hexadecimal"),
        (datetime, "2026-12-25T10:00", "has no time zone"),
        (list[UUID], '["1"]', r"argument x\[0\]: .*a UUID"),
        (User, "{name: 1}", "JSON: Expecting property name .* at column 2"),
    ],
)
def test_the_error_of_a_value_names_the_argument_and_the_form(hint, text, message):
    with pytest.raises(ConfigError, match=message):
        read(hint, text)


@dataclass
class Order:
    buyers: list[User]
    notes: dict[str, str]
    gift: bool = False


async def test_items_come_from_a_pipe_and_each_unknown_field_gets_one_warning(capsys):
    app = Service("shop")

    @app.on("load")
    async def load(channel: Channel[Order, str]) -> None: ...

    right = {"buyers": [{"name": "A", "homeAddress": {"zipCode": "8001"}}], "notes": {"any": "text"}}
    items = [right, {**right, "gfit": True}, {"buyers": [{"nmae": "B"}], "gfit": True}]
    reading, writing = os.pipe()
    with os.fdopen(reading), os.fdopen(writing, "w") as pipe:
        pipe.write("\n".join(map(json.dumps, items)))
        files = InputFiles([f"/dev/fd/{reading}"])
    files.schema = requested_description([app], {"message": {"ns": "shop", "cmd": "load"}})
    assert [item async for item in files.read_items()] == items
    first, second = capsys.readouterr().err.splitlines()
    assert first == "swimring: warning: file: line 2: the handler has no field 'gfit'; it has buyers, notes, gift"
    assert "line 3: the handler has no field 'buyers.nmae'" in second
