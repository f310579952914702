"""Topics and the filters that select them, in the notation of MQTT.

A topic is text with levels: ``sport/tennis/score``. In a filter, ``+`` stands for one level, and ``#`` at its end for
any number of further levels, also none. All topics with the same first levels belong to one partition, a key that has
an owner like any other.
"""

from collections.abc import Hashable, Iterable, KeysView
from hashlib import blake2b
from typing import Final, TypeAlias
from uuid import UUID

from swimring import to_key

Name: TypeAlias = str | int | UUID

PARTITIONS: Final = 256
MAX_LENGTH: Final = 1_024
"""Characters of a topic or a filter."""


def check_topic(topic: str) -> None:
    """Check that messages can be published under ``topic``.

    Raises:
        ValueError: it is empty or too long, or has a wildcard as a level.
    """
    check_length("topic", topic)
    if has_wildcard(topic):
        raise ValueError(f"a message has one topic, without the wildcards + and #: {topic:.100}")


def check_filter(filter_: str) -> None:
    """Check that ``filter_`` can select topics.

    Raises:
        ValueError: it is empty or too long, or a ``#`` is not its last level.
    """
    check_length("filter", filter_)
    if "#" in filter_.split("/")[:-1]:
        raise ValueError(f"# stands for all further levels, so it is the last one of a filter: {filter_:.100}")


def has_wildcard(filter_: str) -> bool:
    """Return whether ``filter_`` can match more than one topic."""
    return not {"+", "#"}.isdisjoint(filter_.split("/"))


def to_text(name: Name) -> str:
    """Return a name, such as a topic, as text: an int or a UUID stands for its text, as in a key."""
    return str(to_key(name)) if isinstance(name, int | UUID) and not isinstance(name, bool) else name  # type: ignore[return-value] # `check_length` refuses other types


def check_length(what: str, text: str) -> None:
    """Check that ``text``, the ``what`` of an error, is a text of 1 to 1,024 characters that can be sent.

    Raises:
        ValueError: it is not.
    """
    if not isinstance(text, str):
        raise ValueError(f"the {what} must be text, not {text!r:.100}")
    if not 1 <= len(text) <= MAX_LENGTH:
        raise ValueError(f"the {what} must have 1 to {MAX_LENGTH} characters, not {len(text)}")
    try:
        text.encode()
    except UnicodeEncodeError:  # half of a surrogate pair, as in the names of some files
        raise ValueError(f"the {what} must be text that UTF-8 can encode, not {text!a:.100}") from None


def partition_of(topic: str, *, levels: int) -> int:
    """Return the partition of all topics whose first ``levels`` are those of ``topic``."""
    prefix = "/".join(topic.split("/")[:levels])
    return int.from_bytes(blake2b(prefix.encode(), digest_size=8).digest(), "big") % PARTITIONS


def partitions_of(filters: Iterable[str], *, levels: int) -> frozenset[int]:
    """Return the partitions of all topics that ``filters`` can match."""
    found = set()
    for filter_ in filters:
        if not {"+", "#"}.isdisjoint(filter_.split("/")[:levels]):
            return frozenset(range(PARTITIONS))
        found.add(partition_of(filter_, levels=levels))
    return frozenset(found)


class _Level[V: Hashable]:
    """The values of all filters that begin with the same levels."""

    __slots__ = ("following", "values")

    def __init__(self) -> None:
        self.following: dict[str, _Level[V]] = {}
        self.values: dict[V, None] = {}


class FilterTree[V: Hashable]:
    """Values by filter. Finding those for a topic costs the same with ten filters and with ten thousand."""

    def __init__(self) -> None:
        self._root: _Level[V] = _Level()

    def add(self, filter_: str, value: V) -> None:
        """Find ``value`` for each topic that ``filter_`` matches."""
        branch = self._root
        for level in filter_.split("/"):
            branch = branch.following.setdefault(level, _Level())
        branch.values[value] = None

    def remove(self, filter_: str, value: V) -> None:
        """Undo `add`."""
        levels = filter_.split("/")
        path = [self._root]
        for level in levels:
            path.append(path[-1].following[level])
        path[-1].values.pop(value, None)
        for level in reversed(levels):
            branch = path.pop()
            if branch.values or branch.following:
                return
            del path[-1].following[level]

    def find(self, topic: str) -> KeysView[V]:
        """Return the values of all filters that match ``topic``, each once."""
        found: dict[V, None] = {}
        branches = [self._root]
        for level in topic.split("/"):
            for branch in branches:
                found |= _values_of("#", branch)
            branches = [
                branch.following[name] for branch in branches for name in (level, "+") if name in branch.following
            ]
        for branch in branches:
            found |= branch.values | _values_of("#", branch)
        return found.keys()


def _values_of[V: Hashable](level: str, branch: _Level[V]) -> dict[V, None]:
    return branch.following[level].values if level in branch.following else {}
