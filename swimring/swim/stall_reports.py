"""The calls that block other nodes, so that this node does not begin them too: a *circuit breaker* for the cluster.

A handler that blocks its thread stops its node. The members declare that node dead, and the repeated call goes to the
next owner, until no node is left. Callers cannot prevent that: with short time limits, no call sees two lost nodes.
But a blocked node still has a thread that runs, and that thread reports the call to all members.

    A                      B                      C
    blocks in shop:pay
    reports it, is dead    blocks in shop:pay     has one report: A may have had a bad machine
                           reports it, is dead    has two reports, and refuses shop:pay for that key

Invariant: a report counts only while its sender is dead and keeps repeating it. So a short block changes nothing, a
paused process accuses no call, and the refusal ends when the blocked nodes go on or are killed.
"""

import zlib
from collections.abc import Callable
from typing import Final, NamedTuple

from swimring.identity import Key, NodeId

from .member import Member, Status
from .messages import Stalled

STALL_REPORT_INTERVAL: Final = 2.0
REPORT_LASTS: Final = 10.0
"""A blocked node repeats its report at the first interval, and a report counts for the second, in seconds."""
MIN_REPORTS: Final = 2
"""Nodes that a call must have blocked before it is refused."""


def checksum_of_key(key: Key | None) -> int | None:
    """Return the number that stands for ``key`` in a report. The key itself may be long, or personal data."""
    if key is None:
        return None
    return zlib.crc32(key.encode(errors="surrogatepass") if isinstance(key, str) else key)


class _Report(NamedTuple):
    sender: NodeId
    call: Stalled
    ends: float


class StallReports:
    """The latest report of each member. Reports of other senders are dropped, which bounds their number."""

    def __init__(self, member: Callable[[str], Member | None]) -> None:
        """Look up the status of senders with ``member``."""
        self._member = member
        self._reports: dict[str, _Report] = {}
        """By the name of the sender, in the order in which they end."""
        self._listeners: list[Callable[[], None]] = []

    @property
    def has_any(self) -> bool:
        """Whether calls have to be checked with `blocked_by`."""
        return bool(self._reports)

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each change of `has_any`."""
        self._listeners.append(listener)

    def receive(self, sender: NodeId, call: Stalled, *, now: float) -> None:
        """Store a report, in the place of the sender's last one."""
        self._expire(now)
        member = self._member(sender.name)
        if member is None or member.id != sender:
            return
        is_first = not self._reports
        self._reports.pop(sender.name, None)
        self._reports[sender.name] = _Report(sender, call, now + REPORT_LASTS)
        if is_first:
            self._notify()

    def blocked_by(self, service: str, command: str, key: Key | None, *, serving: int, now: float) -> list[str]:
        """Return the blocked nodes because of which a call must not begin, or none if it may.

        ``serving`` is the number of nodes that still serve the service.
        """
        self._expire(now)
        # A report without a command says that the opening of a key blocks, which any call with that key would cause.
        commands = (command,) if key is None else (command, None)
        keys = {
            sender.name: call.key
            for sender, call, _ in self._reports.values()
            if call.service == service and call.command in commands and self._is_dead(sender)
        }
        if len(keys) < MIN_REPORTS:
            return []
        # If the reports name different keys or none, the command itself may be at fault. But to refuse it for all keys
        # also stops healthy calls. So that happens only when a third of the service's nodes are blocked.
        distinct = set(keys.values())
        if (len(distinct) > 1 or None in distinct) and 3 * len(keys) >= len(keys) + serving:
            return sorted(keys)
        checksum = checksum_of_key(key)
        with_this_key = sorted(name for name, reported in keys.items() if reported == checksum)
        return with_this_key if key is not None and len(with_this_key) >= MIN_REPORTS else []

    def _is_dead(self, sender: NodeId) -> bool:
        member = self._member(sender.name)
        return member is not None and member.id == sender and member.status is Status.DEAD

    def _expire(self, now: float) -> None:
        while self._reports and (oldest := next(iter(self._reports.values()))).ends <= now:
            del self._reports[oldest.sender.name]
            if not self._reports:
                self._notify()

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()
