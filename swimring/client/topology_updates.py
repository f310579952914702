"""Parses the stream on which a node tells a client about the members of the cluster.

A client takes no part in gossip. It calls the built-in handler ``follow`` of one node instead. That handler first
yields all members, in several pieces if they are many, and `read_snapshot` joins those to a `ClusterState`. Afterwards
it yields a `TopologyUpdate` for each change. The items come from the network, so each is checked.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

from swimring.errors import ConfigError, RemoteProtocolError
from swimring.identity import check_name
from swimring.swim import Member, records_from_wire

_MAX_POINTS: Final = 65_536
MAX_MEMBERS: Final = 100_000
"""The most members that one node may list."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """The state of a cluster as one node has it."""

    cluster: str
    """The name of its cluster."""
    points: int
    """Points on the ring for each unit of weight."""
    members: tuple[Member, ...]
    """All members that the node knows, itself included."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopologyUpdate:
    """One update."""

    members: tuple[Member, ...]
    """New and changed members."""
    gone: tuple[str, ...] = ()
    """Names of members that it has forgotten."""
    more: bool = False
    """Whether the next update continues this one."""
    cluster: str = ""
    """In the first update of all members: the name of the cluster."""
    points: int = 0
    """In the same update: points on the ring for each unit of weight."""

    @classmethod
    def from_wire(cls, item: object) -> TopologyUpdate:
        """Read an item of ``{"ns": "swimring", "cmd": "follow"}``; fields it does not know are ignored.

        Raises:
            RemoteProtocolError: it is not that.
        """
        match item:
            case {"members": [*records], **rest}:
                pass
            case _:
                raise RemoteProtocolError("malformed news about the members")
        gone = rest.get("gone", [])
        more = rest.get("more", False)
        if not (isinstance(gone, list) and all(isinstance(name, str) for name in gone) and isinstance(more, bool)):
            raise RemoteProtocolError("malformed news about the members")
        cluster, points = _read_cluster(rest.get("cluster"), rest.get("points"))
        members = tuple(records_from_wire(records))
        return cls(members=members, gone=tuple(gone), more=more, cluster=cluster, points=points)


def _read_cluster(cluster: object, points: object) -> tuple[str, int]:
    if cluster is None and points is None:
        return "", 0
    if not isinstance(cluster, str) or not isinstance(points, int) or not 1 <= points <= _MAX_POINTS:
        raise RemoteProtocolError(f"a cluster {cluster!r} with {points!r} points for each unit of weight")
    try:
        return check_name(cluster), points
    except ConfigError as error:
        raise RemoteProtocolError(f"impossible name of a cluster: {error}") from error


async def read_snapshot(items: AsyncIterator[Any]) -> ClusterState:
    """Return the state in the first updates.

    Raises:
        RemoteProtocolError: they are malformed, or end too early.
        CallError: the call has failed.
    """
    first = piece = await _next(items)
    if not first.cluster:
        raise RemoteProtocolError("news of no cluster")
    members = list(first.members)
    while piece.more:
        piece = await _next(items)
        members += piece.members
        if len(members) > MAX_MEMBERS:
            raise RemoteProtocolError(f"a cluster of more than {MAX_MEMBERS} members")
    return ClusterState(cluster=first.cluster, points=first.points, members=tuple(members))


async def _next(items: AsyncIterator[Any]) -> TopologyUpdate:
    async for item in items:
        return TopologyUpdate.from_wire(item)
    raise RemoteProtocolError("the updates ended before all members were listed")
