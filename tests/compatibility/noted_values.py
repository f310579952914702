"""Writes values that have notes, or checks those that it gets on its input. It runs with any release."""

import sys
from dataclasses import dataclass

from pydantic import BaseModel

from swimring import Serializer


class User(BaseModel):
    name: str


class Admin(User):
    level: int


class OpenUser(User, extra="allow"): ...


class OpenAdmin(Admin, extra="allow"): ...


@dataclass
class Point:
    x: int


@dataclass
class Place:
    x: int
    name: str


class Team(BaseModel):
    members: list[User | Admin]
    guests: list[OpenUser | OpenAdmin]
    route: list[Point | Place]
    leaders: list[User] | list[Admin]


class Patch(BaseModel, extra="forbid"):
    phone: str | None = None
    tags: list[str] = []


class OpenPatch(Patch, extra="allow"): ...


ADMIN = Admin(name="ada", level=1)
VALUES = [
    Team(
        members=[User(name="bob"), ADMIN],
        guests=[OpenUser(name="cy"), OpenAdmin(name="di", level=2)],
        route=[Point(1), Place(1, "Oslo")],
        leaders=[ADMIN],
    ),
    Patch(phone=None),
    Patch(phone=None, tags=[]),
    OpenPatch(phone=None, fax="1"),
]


def main(lines):
    for value, line in zip(VALUES, lines or [None] * len(VALUES), strict=True):
        serializer = Serializer(type(value))
        if line is not None:
            raw, digest = map(bytes.fromhex, line.split())
            loaded = serializer.load(raw)
            assert (repr(loaded), serializer.digest(loaded)) == (repr(value), digest)
        written = value if line is None else loaded
        print(serializer.dump(written).hex(), serializer.digest(written).hex())  # noqa: T201


if __name__ == "__main__":
    main(sys.stdin.readlines())
