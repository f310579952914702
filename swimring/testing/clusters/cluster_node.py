"""The interface of one node of a test cluster, be it simulated or a process."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final, Protocol, SupportsInt, TypeAlias

from swimring.errors import ConfigError
from swimring.identity import KeyLike
from swimring.node import Node
from swimring.service import Service

NAME_IN_BOTH_WORLDS: Final = "simulated"
"""The default name of a simulated cluster, and of one of processes that has its faults."""

type Beside = Callable[[Node], Awaitable[None]]
"""An async function that runs beside a node from its join until it leaves. It ends with the process of the node."""


def check_count(count: object) -> None:
    """Raise `ConfigError` unless the first argument of ``start`` is a number."""
    if not isinstance(count, SupportsInt):
        raise ConfigError("count", count, "the number of nodes comes first: write cluster.start(3, app)")


_IN_PLACE_OF: Final = {
    "kill": "to kill a node, write nodes[0].crash()",
    "stop": "write await nodes[0].drain() for an orderly stop, nodes[0].crash() or nodes[0].pause()",
    "heal": "a fault ends with its block, so write `with cluster.partition(...):`",
}
"""Advice for the names that other test kits have."""


def no_such_attribute(owner: object, name: str) -> AttributeError:
    """Return the error for a name that a cluster or a node of it lacks, with what to type."""
    text = f"{type(owner).__name__!r} object has no attribute {name!r}"
    if name in _IN_PLACE_OF:
        text += f": {_IN_PLACE_OF[name]}"
    elif not name.startswith("_") and hasattr(Node, name):
        text += f": that belongs to the `Node` on a machine of the cluster, so write nodes[0].node.{name}"
    return AttributeError(text, name=name, obj=owner)


class ExplainsWrongNames:
    """A cluster or a node, whose error for an unknown attribute says what to type."""

    if not TYPE_CHECKING:  # type checkers go on reporting unknown attributes

        def __getattr__(self, name):
            if hasattr(type(self), name):  # a property has raised an `AttributeError` of its own, so show that
                return object.__getattribute__(self, name)
            raise no_such_attribute(self, name)


class Asker(Protocol):
    """A participant from which calls can be made."""

    @property
    def name(self) -> str:
        """Its name."""
        ...

    @property
    def running(self) -> bool:
        """Whether its process runs."""
        ...

    @property
    def node(self) -> Node:
        """The `Node` that makes the calls."""
        ...


class ClusterNode(Asker, Protocol):
    """One node over all its lives.

    In a simulation `node` is the node itself. With real processes it is a node in the process of the test: a member
    that owns no keys, and that faults of the network take as part of this node's machine.
    Its calls reach the same owners, but its view of the cluster is its own.
    """

    @property
    def paused(self) -> bool:
        """Whether its process runs, but is stopped."""
        ...

    @property
    def web_address(self) -> str:
        """``HOST:PORT`` of the server of ``web=``. It stays the same when the node restarts."""
        ...

    def crash(self) -> None:
        """Kill the process, as SIGKILL does."""
        ...

    def freeze(self) -> None:
        """Lose the machine: its process ends, and its address answers nothing."""
        ...

    def pause(self) -> None:
        """Stop the process, as SIGSTOP does."""
        ...

    def resume(self) -> None:
        """Continue a stopped process."""
        ...

    async def drain(self) -> None:
        """Shut the node down in good order, as SIGTERM does; return when the process has ended."""
        ...

    async def restart(self, *, data: bool = True) -> Node:
        """Start a node that is down under its old name; return when it has joined.

        With ``data`` it keeps its files (`Node.store`), otherwise they are deleted first.
        """
        ...


Nodes: TypeAlias = ClusterNode | Iterable[ClusterNode]
"""One node, or several."""


class BaseCluster[N: ClusterNode]:
    """The nodes of a simulated cluster, or of a cluster of processes."""

    _nodes: dict[str, N]

    def owners_of(self, key: KeyLike, service: Service | str | None = None) -> dict[str, str]:
        """Return the name of the owner of ``key`` in the ring of each `awake` node, by the name of that node."""
        raise NotImplementedError

    @property
    def nodes(self) -> tuple[N, ...]:
        """All nodes ever started, in the order of their first start."""
        return tuple(self._nodes.values())

    @property
    def running(self) -> tuple[N, ...]:
        """The nodes whose process runs, paused ones included."""
        return running_nodes(self)

    @property
    def awake(self) -> tuple[N, ...]:
        """The nodes whose process runs and is not paused."""
        return awake_nodes(self)

    def owner_of(self, key: KeyLike, service: Service | str | None = None) -> N:
        """Return the owner of ``key``, on which all `awake` nodes have to agree.

        Raises:
            AssertionError: they disagree, or none runs.
        """
        owners = self.owners_of(key, service)
        assert len(set(owners.values())) == 1, f"owner of {key!r}: {owners}"
        return self._nodes[next(iter(owners.values()))]


class _HasNodes[N](Protocol):
    @property
    def nodes(self) -> Sequence[N]: ...


def running_nodes[N: ClusterNode](cluster: _HasNodes[N]) -> tuple[N, ...]:
    """Return the nodes that really run. `BaseCluster.running` is the test's view: an exploration hides its faults."""
    return tuple(node for node in cluster.nodes if node.running)


def awake_nodes[N: ClusterNode](cluster: _HasNodes[N]) -> tuple[N, ...]:
    """Return the nodes that really run, and are not paused."""
    return tuple(node for node in cluster.nodes if node.running and not node.paused)
