"""Bootstrap of a new cluster: members wait for each other before any of them owns a key.

A node that expects N members starts in the *gathering* state. Its metadata says so, offers no service and owns no
keys. The cluster has formed for this node as soon as it sees N members that will own keys, itself included, or one
member that owns keys already. Two groups that have not met cannot both form while N is more than half of all nodes.
"""

from collections.abc import Iterable
from dataclasses import replace

from swimring.errors import ConfigError

from .manifests.large_metadata import lacks_manifest
from .member import Member, Metadata, Status
from .service_tags import GATHERING_TAG


def while_gathering(metadata: Metadata, *, expect: int) -> Metadata:
    """Return the metadata to gossip while gathering, for a node whose final metadata is ``metadata``.

    Raises:
        ConfigError: the tag is in use, or the metadata grows beyond its limit.
    """
    if GATHERING_TAG in metadata.tags:
        raise ConfigError("tags", GATHERING_TAG, "this tag is reserved for swimring")
    tag_value = str(expect) if owns(metadata) else "0"
    return replace(metadata, services=(), weight=0, tags={**metadata.tags, GATHERING_TAG: tag_value})


def owns(metadata: Metadata) -> bool:
    """Return whether a member with ``metadata`` owns a part of a ring."""
    return bool(metadata.services) and metadata.ring_weight > 0


def is_bootstrapping(member: Member) -> bool:
    """Return whether ``member`` is gathering."""
    return GATHERING_TAG in member.metadata.tags


def count_gathered(members: Iterable[Member]) -> int:
    """Count the ``members`` that are alive and own keys, or will own some once the cluster has formed."""
    count = 0
    for member in members:
        will_own = member.metadata.tags.get(GATHERING_TAG, "0") != "0"
        if member.status is Status.ALIVE and (will_own or owns(member.metadata)):
            count += 1
    return count


def is_formed(members: Iterable[Member], *, expect: int) -> bool:
    """Return whether the cluster has formed: ``expect`` members are gathering, or one member owns keys already."""
    members = tuple(members)
    if any(member.status is Status.ALIVE and owns(member.metadata) for member in members):
        return True
    return count_gathered(members) >= expect


def all_have_formed(members: Iterable[Member]) -> bool:
    """Return whether none of the ``members`` that are alive is still gathering, and their services are known."""
    alive = [member for member in members if member.status is Status.ALIVE]
    return not any(is_bootstrapping(member) or lacks_manifest(member) for member in alive)
