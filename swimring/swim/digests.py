"""Finds out cheaply whether two nodes have the same member list, and which records differ.

To send all records of a large cluster is expensive, and most lists are equal. So nodes first compare one checksum. If
it differs, one sends a *digest*: for each record a summary of some 25 bytes, which shows which of two records is newer.

The checksum is the sum of the hashes of the records of all alive and suspect members. So it does not depend on their
order, and a changed record costs a subtraction and an addition. Records of dead and departed members are left out,
since each node forgets them at a different time.
"""

from collections.abc import Callable, Iterable
from typing import Final

from swimring._internal.backoff import Backoff
from swimring._internal.value_class import value_class
from swimring.errors import RemoteProtocolError

from .config import Profile
from .member import CHECKSUM_LIMIT, Member, Summary, name_from

QUIET_ROUNDS: Final = 2
_ROUNDS_WITHOUT_NEWS: Final = 5
"""Gossip rounds without a change that `Divergence` waits for: the first if no rumours are queued, else the second."""


@value_class
class Difference:
    """The records that two members do not have in common.

    Attributes:
        news: records of ours that the other side lacks or has in an older form.
        wanted: names of records that we lack or have in an older form.
    """

    news: tuple[Member, ...]
    wanted: tuple[str, ...]


def compare(digest: Iterable[Summary], *, shown: Iterable[Member], known: Callable[[str], Member | None]) -> Difference:
    """Compare the ``digest`` of another member with our records.

    At equal precedence and different contents both sides send their record, and both keep the same one.

    Args:
        digest: summaries of the other side's records.
        shown: our records, as far as they are still passed on.
        known: look-up of all our records by name, including those that are not passed on.
    """
    theirs = {summary.name: summary for summary in digest}
    news = [member for member in shown if member.name not in theirs]
    wanted = []
    for name, summary in theirs.items():
        member = known(name)
        mine = None if member is None else member.summary
        if member is None or mine is None:
            wanted.append(name)
        elif mine is not summary and mine != summary:
            # The side with the newer record sends it. A list times False is empty.
            news += [member] * (mine.precedence >= summary.precedence)
            wanted += [name] * (mine.precedence <= summary.precedence)
    return Difference(news=tuple(news), wanted=tuple(wanted))


class Checksum:
    """The sum of the fingerprints of all active records, updated when it is read."""

    def __init__(self) -> None:
        self._changed: dict[str, tuple[Member | None, Member]] = {}
        """For each name that has changed since the last read: the record that `_sum` still has, and the current one."""
        self._sum = 0

    def put(self, member: Member, *, before: Member | None) -> None:
        """Replace the record ``before`` of the same name, if there is one, by ``member``."""
        counted, _ = self._changed.get(member.name, (before, None))
        self._changed[member.name] = counted, member

    @property
    def value(self) -> int:
        """A number below 2^64 that is equal for equal views, whatever the order of the updates."""
        for counted, member in self._changed.values():
            self._sum = (self._sum + _share(member) - _share(counted)) % CHECKSUM_LIMIT
        self._changed.clear()
        return self._sum


def _share(member: Member | None) -> int:
    return member.summary.fingerprint if member is not None and member.status.active else 0


class Divergence:
    """Decides whether a different checksum is a reason for a full-state exchange.

    Views always differ while rumours travel. They are compared once that is over: two gossip rounds after the last
    change here if neither side has updates to send, else after five rounds. After a thousand joins members go on
    sending old updates for a minute, and one that missed a join would otherwise learn of it by chance. If an exchange
    did not help, the next one waits twice as long, up to the push-pull interval, so that two views that cannot be
    reconciled do not cost a connection a second.
    """

    def __init__(self, profile: Profile) -> None:
        self._min_quiet = QUIET_ROUNDS * profile.gossip_interval
        self._max_quiet = _ROUNDS_WITHOUT_NEWS * profile.gossip_interval
        self._backoff = Backoff(self._min_quiet, profile.push_pull_interval)
        self._next = 0.0
        self._tried_checksum: int | None = None

    def needs_exchange(self, *, mine: int, theirs: int, unchanged_since: float, spreading: bool, now: float) -> bool:
        """Return whether to exchange states now: at most once per pause while our own view stays the same.

        Args:
            mine: our checksum.
            theirs: the checksum of the other member.
            unchanged_since: time of the last change of our records.
            spreading: whether either side has rumours to send.
            now: local time.
        """
        if mine == theirs or now - unchanged_since < (self._max_quiet if spreading else self._min_quiet):
            return False
        if mine == self._tried_checksum and now < self._next:
            return False
        if mine != self._tried_checksum:
            self._backoff.reset()
        self._tried_checksum = mine
        self._next = now + self._backoff.next_pause()
        return True


def digest_from(wire: object) -> tuple[Summary, ...]:
    """Parse a digest.

    Raises:
        RemoteProtocolError: ``wire`` is not a digest.
    """
    if not isinstance(wire, list):
        raise RemoteProtocolError("digest: a list")
    return tuple([Summary.from_wire(summary) for summary in wire])


def names_from(wire: object) -> tuple[str, ...]:
    """Parse the names of wanted records.

    Raises:
        RemoteProtocolError: ``wire`` is not a list of names.
    """
    if not isinstance(wire, list):
        raise RemoteProtocolError("wanted: a list")
    return tuple(name_from(name) for name in wire)
