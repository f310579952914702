"""Ready-made invariants of a simulated cluster.

An invariant takes the cluster and yields a sentence for each violation. `SimCluster.check` lists the events at which
invariants are checked. It takes each of these with or without parentheses, unless a setting has no default.

So both ``check(views_converge)`` and ``check(views_converge())`` work. The decorator `makes_invariant` arranges that
for invariants with settings, and the others return themselves when they are called without a cluster.

A member's *generation* rises with each restart, and its *incarnation* whenever it refutes a suspicion. A *fence* is a
number that a node gets when it opens a key, and by which the writes of earlier owners are refused.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol, overload

from swimring._internal.durations import Duration, to_seconds
from swimring.errors import NodeClosed
from swimring.identity import Key
from swimring.swim import Status
from swimring.testing.clusters.cluster_node import awake_nodes, running_nodes
from swimring.testing.clusters.load import Load, Outcome, Record, records_of
from swimring.testing.world.runtime.gaps import open_gap

from .rule_forms import makes_invariant
lazy from .sim_cluster import Invariant, SimCluster, SimNode


@overload
def each_node_trusts_itself() -> Invariant: ...
@overload
def each_node_trusts_itself(cluster: SimCluster) -> Iterator[str]: ...
def each_node_trusts_itself(cluster: SimCluster | None = None) -> Invariant | Iterator[str]:
    """Check that each running node has itself as alive, or as left while it shuts down."""
    if cluster is None:
        return each_node_trusts_itself
    return _each_node_trusts_itself(cluster)


def _each_node_trusts_itself(cluster: SimCluster) -> Iterator[str]:
    for cluster_node in awake_nodes(cluster):
        if cluster_node.node.me.status not in (Status.ALIVE, Status.LEFT):
            yield f"{cluster_node.name} takes itself for {cluster_node.node.me.status.name.lower()}"


@overload
def incarnations_come_from_their_owner() -> Invariant: ...
@overload
def incarnations_come_from_their_owner(cluster: SimCluster) -> Iterator[str]: ...
def incarnations_come_from_their_owner(cluster: SimCluster | None = None) -> Invariant | Iterator[str]:
    """Check that no node has a later generation or incarnation of a running node than that node itself."""
    if cluster is None:
        return incarnations_come_from_their_owner
    return _incarnations_come_from_their_owner(cluster)


def _incarnations_come_from_their_owner(cluster: SimCluster) -> Iterator[str]:
    for cluster_node in awake_nodes(cluster):
        own = (cluster_node.node.me.generation, cluster_node.node.me.incarnation)
        for other in awake_nodes(cluster):
            for member in other.node.members:
                if member.name == cluster_node.name and (member.generation, member.incarnation) > own:
                    yield f"{other.name} believes in a later {cluster_node.name} than {cluster_node.name} itself"


# ------------------------------------------------------------------------------------------- invariants with settings


@makes_invariant
def views_converge(*, within: Duration = 60.0) -> Invariant:
    """Return the invariant that all nodes have the same members and rings after ``within`` quiet virtual seconds.

    The cluster is quiet (`SimCluster.quiet_for`) while no fault is in force, no node is paused, starts or ends.
    """
    within = to_seconds(within, "within")

    def views_converge(cluster: SimCluster) -> Iterable[str]:
        return cluster.disagreements() if _is_quiet(cluster, within, "views_converge") else ()

    return views_converge


@makes_invariant
def acknowledged_survive[T](
    load: Load[T], survives: Callable[[Record[T]], bool], *, quiet_for: Duration = 0.0
) -> Invariant:
    """Return the invariant that the effect of each acknowledged call of ``load`` lasts.

    ``survives(record)`` is called for every acknowledged call at every event, and must not wait. It can read what the
    nodes of the test hold in memory, their disks (`SimNode.disk`), or a model that the handlers update.

    Args:
        load: the load whose calls are checked.
        survives: returns whether the effect of a call is still there.
        quiet_for: check only after that many quiet seconds, for effects that may be out of reach for a while.
    """
    quiet_for = to_seconds(quiet_for, "quiet_for")

    def acknowledged_survive(cluster: SimCluster) -> Iterator[str]:
        if not _is_quiet(cluster, quiet_for, "acknowledged_survive"):
            return
        for record in records_of(load):
            if record.outcome is Outcome.ACKNOWLEDGED and not survives(record):
                yield f"call {record.number} of {record.asker} was told {record.value!r} at {_end(record):.3f} s: gone"

    return acknowledged_survive


def _is_quiet(cluster: SimCluster, seconds: float, rule: str) -> bool:
    """Return whether ``rule``, which waits for so many quiet ``seconds``, may look."""
    gap = open_gap(
        f"`{rule}` has checked nothing: end the test with `await trio.sleep({seconds + 1:g})`, without faults"
    )
    if cluster.quiet_for < seconds:
        return False
    gap.close()
    return True


class Claim(Protocol):
    """The claim of a node to own a key; any object with these attributes will do."""

    @property
    def service(self) -> str:
        """The service of the key."""
        ...

    @property
    def key(self) -> Key:
        """The key."""
        ...

    @property
    def fence(self) -> Hashable:
        """The fencing token, which differs between any two ownerships of the key."""
        ...

    @property
    def owner(self) -> str:
        """The name of the node."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenClaim:
    """A key with state that is open on a node.

    Attributes:
        service: the service of the key.
        key: the key.
        fence: the fencing token of its checkpoints.
        owner: the name of the node.
    """

    service: str
    key: Key
    fence: Hashable
    owner: str


def open_claims(node: SimNode) -> Iterator[OpenClaim]:
    """Yield the keys that `Node.own` and calls have opened on ``node``; nothing before it has joined."""
    try:
        ownership = node.node.ownership
    except NodeClosed:
        return
    for lease in ownership.open_keys():
        yield OpenClaim(service=lease.service, key=lease.key, fence=lease.fence, owner=node.name)


@makes_invariant
def one_owner_per_fence(claims: Callable[[SimNode], Iterable[Claim]] = open_claims) -> Invariant:
    """Return the invariant that no two nodes ever claim a key under the same fence, at once or one after the other.

    The invariant remembers all claims. It also reads those of paused nodes, which cannot notice that they lost a key.

    Args:
        claims: returns the current claims of a running node; by default the keys that are open there.
    """
    owners: dict[tuple[str, Key, Hashable], str] = {}

    def one_owner_per_fence(cluster: SimCluster) -> Iterator[str]:
        for node in running_nodes(cluster):
            for claim in claims(node):
                first = owners.setdefault((claim.service, claim.key, claim.fence), claim.owner)
                if first != claim.owner:
                    what = f"{claim.key!r} of {claim.service} with fence {claim.fence}"
                    yield f"{claim.owner} claims {what}, which was {first}'s"

    return one_owner_per_fence


def _end(record: Record[Any]) -> float:
    return record.began + record.latency
