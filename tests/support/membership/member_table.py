"""A membership without gossip, for the tests of rings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from swimring.identity import Address
from swimring.swim import Member, Metadata, Status

if TYPE_CHECKING:
    from collections.abc import Iterable


def member(
    name: str,
    *services: str,
    weight: int = 1,
    status: Status = Status.ALIVE,
    generation: int = 1,
    incarnation: int = 0,
    port: int = 7979,
) -> Member:
    metadata = Metadata(services=services or ("kv",), weight=weight)
    return Member(
        name=name,
        address=Address("10.0.0.1", port),
        generation=generation,
        incarnation=incarnation,
        status=status,
        metadata=metadata,
    )


class Table:
    """A membership that believes whatever it is told, as long as it is greater."""

    def __init__(self, *members: Member) -> None:
        self.records = {one.name: one for one in members}

    @property
    def members(self) -> tuple[Member, ...]:
        return tuple(self.records.values())

    def learn(self, members: Iterable[Member]) -> None:
        for one in members:
            if one.name not in self.records or one.supersedes(self.records[one.name]):
                self.records[one.name] = one
