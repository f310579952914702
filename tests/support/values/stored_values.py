"""Stored values as plain maps, so that a test can write what an earlier class has stored."""

import hashlib
from typing import Annotated

from pydantic import AfterValidator

from swimring import Serializer
from swimring.codec import compile_validator, decode, encode


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()


Hashed = Annotated[str, AfterValidator(digest)]
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


def read(kind, stored):
    return Serializer(kind).load(encode(stored))


def written(value, kind=None):
    return decode(Serializer(kind or type(value)).dump(value))


def sent(value, kind=None):
    """Return the wire value of an argument."""
    return decode(encode(compile_validator(kind or type(value)).dump(value)))


def received(kind, wire):
    """Return the argument that a handler gets."""
    return compile_validator(kind).load(wire)


def warnings(caplog):
    """Return the event and the field of each warning of the codec."""
    return [(one.event, one.getMessage().split()[0]) for one in caplog.records if one.name == "swimring.codec"]
