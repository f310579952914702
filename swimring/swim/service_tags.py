"""Reserved tags: the services that a member cannot fully offer, and the checksum of its settings for all nodes.

A service in the tag `UNWELL_TAG` that the member still offers is *unwell*: its health check fails, and the member gets
its calls. One that the member does not offer is *withdrawn*. A service in the tag `HANDOFF_TAG` was removed from the
member, which still hands off the states of its keys.
"""

import functools
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Final

from swimring.identity import is_name

from .member import Metadata

UNWELL_TAG: Final = "swimring.unwell"
HANDOFF_TAG: Final = "swimring.handover"
SETTINGS_TAG: Final = "swimring.settings"
GATHERING_TAG: Final = "swimring.gathering"
"""The tag of a gathering member. Its value is the number of members it expects, or ``0`` if it will own no keys."""
_TAGS: Final = (UNWELL_TAG, HANDOFF_TAG)


def services_in(metadata: Metadata, tag: str) -> tuple[str, ...]:
    """Return the names in ``tag``. Any member can gossip any text, so those that no service can have are left out."""
    return _names_in(metadata.tags.get(tag, ""))


@functools.lru_cache(maxsize=64)  # a tag may name hundreds of services, and is read for each of them
def _names_in(text: str) -> tuple[str, ...]:
    return tuple(name for name in text.split() if is_name(name))


def unwell_services(metadata: Metadata) -> tuple[str, ...]:
    """Return the services whose health checks fail, those that are withdrawn included."""
    return services_in(metadata, UNWELL_TAG)


def withdrawn_services(metadata: Metadata) -> tuple[str, ...]:
    """Return the services that the member has withdrawn, because their health checks fail."""
    return tuple(name for name in services_in(metadata, UNWELL_TAG) if name not in metadata.services)


def may_hold_states(metadata: Metadata, service: str) -> bool:
    """Return whether the member may hold states of ``service``: it offers it, or did until a while ago."""
    services = metadata.services  # sorted. Each change of the rings asks this for every service and member
    at = bisect_left(services, service)
    if at < len(services) and services[at] == service:
        return True
    return any(tag in metadata.tags and service in services_in(metadata, tag) for tag in _TAGS)


def with_services(tags: Mapping[str, str], tag: str, names: Iterable[str]) -> dict[str, str]:
    """Return ``tags`` with these names in ``tag``, and without that tag if there are none."""
    others = {name: value for name, value in tags.items() if name != tag}
    value = " ".join(sorted(set(names)))
    return {**others, tag: value} if value else others


def with_reserved_tags(tags: Mapping[str, str], metadata: Metadata) -> dict[str, str]:
    """Return ``tags`` with the reserved tags of ``metadata``."""
    return {**tags, **{tag: metadata.tags[tag] for tag in (*_TAGS, SETTINGS_TAG) if tag in metadata.tags}}
