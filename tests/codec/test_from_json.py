"""Values of a type from their form in JSON."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from swimring import LocalProtocolError, Serializer


@dataclass
class Receipt:
    amount: Decimal
    signature: bytes


def test_texts_become_the_decimals_and_bytes_that_the_type_has():
    assert Serializer(Receipt).from_json({"amount": "1.50", "signature": "00ff"}) == Receipt(Decimal("1.50"), b"\0\xff")


@pytest.mark.parametrize("value", [None, {"amount": "1,50", "signature": ""}, {"amount": 1, "signature": "", "x": 1}])
def test_json_that_does_not_fit_is_refused(value):
    with pytest.raises(LocalProtocolError, match="does not fit"):
        Serializer(Receipt).from_json(value)
