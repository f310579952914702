"""The messages in which a node asks, after a pause or a partition, whether other nodes have opened its keys.

Each question and answer is a list on the wire. Items beyond the known ones are ignored, so that releases can add some.

    command       question                                  answer
    presence      the seconds since the pause began         `Presence`
    superseded    a list of `KeyQuestion`                   for each key, whether the member may have opened it
    fences        a list of `KeyQuestion`                   for each key: null; a later fence; or a later write

A fence is written as ``number, owner``. A *write* is here an acknowledged checkpoint, and is named by its `Version`:
the fence of the lease that made it, and a sequence number. It is written as ``number, owner, sequence``. A key without
any has `NEVER_WRITTEN`, which is less than all others.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from swimring._internal.commands import max_items
from swimring.errors import InvalidRequest
from swimring.identity import Fence
from swimring.ownership.peers.batcher import portions
from swimring.state import StateKey, Version, read_state_key

MAX_KEYS: Final = max_items("superseded")
"""Keys in one message. The member refuses more, for ``fences`` too."""
_BYTES_BESIDE_KEY: Final = 192
"""A bound for the rest of a `KeyQuestion`."""


class Presence(NamedTuple):
    """The answer to ``presence``."""

    seconds: float
    """For how long the member has known the asking node as alive, without a break."""
    newcomers: list[Any]
    """The gossip records of the members that have joined during the pause, in the order of their names."""
    continues_after: str | None
    """The last of their names, if further newcomers did not fit into this answer."""

    @classmethod
    def from_wire(cls, answer: Any) -> Presence | None:
        """Return None for a malformed answer."""
        match answer:
            case [float(seconds), list(newcomers), str() | None as name, *_]:
                return cls(seconds, newcomers, name)
        return None


class KeyQuestion(NamedTuple):
    """A key that is open on the asking node."""

    state_key: StateKey
    """The name of the service, and the key."""
    fence: Fence
    """The fence of the lease."""
    last_write: Version | None = None
    """The last write that the key had when it was opened, if the lease has made none of its own.

    By it the member finds out whether the asking node has opened the key without a later write of the other side.
    """

    def to_wire(self) -> list[object]:
        """Return ``[service, key, *fence]``, followed by the last write if there is one."""
        items: list[object] = [*self.state_key, *fence_to_wire(self.fence)]
        if self.last_write is not None:
            items += write_to_wire(self.last_write)
        return items

    @classmethod
    def from_wire(cls, question: Any) -> KeyQuestion:
        """Read a question.

        Raises:
            InvalidRequest: it is malformed.
        """
        match question:
            case [str(service), bytes(key), int(number), str(owner), *rest]:
                return cls(read_state_key(service, key), Fence(number, owner), read_write(rest))
        raise InvalidRequest("a malformed fence")


def split_into_messages(questions: Iterable[KeyQuestion]) -> Iterator[list[KeyQuestion]]:
    """Yield as many questions at a time as fit into one message."""
    return portions(questions, _size_on_wire, at_once=MAX_KEYS)


def _size_on_wire(question: KeyQuestion) -> int:
    _service, key = question.state_key
    return len(key) + _BYTES_BESIDE_KEY


def fence_to_wire(fence: Fence) -> list[object]:
    """Return ``[number, owner]``."""
    return [fence.number, fence.owner]


def write_to_wire(write: Version) -> list[object]:
    """Return ``[number, owner, sequence]``."""
    fence, sequence = write
    return [*fence_to_wire(fence), sequence]


def read_fence(items: Any) -> Fence | None:
    """Return the fence with which ``items`` begin, if they do."""
    match items:
        case [int(number), str(owner), *_]:
            return Fence(number, owner)
    return None


def read_write(items: Any) -> Version | None:
    """Return the write with which ``items`` begin, if they do. A write begins like a fence, so try this first."""
    match items:
        case [int(number), str(owner), int(sequence), *_]:
            return Fence(number, owner), sequence
    return None
