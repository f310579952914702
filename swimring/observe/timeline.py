"""Events of a cluster as one node observed them: the last 1,000, in order.

The time-line is an `Instrument`, so it has every event since the node started. A reader passes the number of its last
entry and gets those after it. A gap in the numbers shows a slow reader how many entries it missed.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

import trio
from trio_util import RepeatedEvent

from swimring.builtin import describe_status_change
from swimring.instrument import Instrument
from swimring.net import Host, SystemHost

MAX_ENTRIES: Final = 1_000
"""Entries that are kept. The oldest entry is dropped first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One event.

    Attributes:
        number: counts from 1 without gaps.
        at: milliseconds since 1970, by the clock of the node's machine.
        kind: join, suspect, refute, dead, left, forgotten, ring, gained, lost, drain, cordon, uncordon, share,
            withdraw, return, duty.
        subject: the member or service that the event is about.
        text: a sentence for people.
    """

    number: int
    at: int
    kind: str
    subject: str
    text: str


class Timeline(Instrument):
    """Observer that stores events. Pass it to ``open_node(instruments=[timeline])``."""

    timed = False

    def __init__(self, host: Host | None = None) -> None:
        """Start without entries; `host` provides the wall clock."""
        self._host = host or SystemHost()
        self._entries: deque[Entry] = deque(maxlen=MAX_ENTRIES)
        self._statuses: dict[str, str] = {}
        self._added = RepeatedEvent()
        self.last = 0
        """The number of the newest entry; 0 if there is none."""

    def put(self, kind: str, subject: str, text: str) -> None:
        """Add an entry."""
        self.last += 1
        entry = Entry(number=self.last, at=self._host.wall_ms(), kind=kind, subject=subject, text=text)
        self._entries.append(entry)
        self._added.set()

    def since(self, number: int) -> list[Entry]:
        """Return the stored entries after `number`, in order."""
        count = min(self.last - number, len(self._entries))
        return [self._entries[-index] for index in range(count, 0, -1)]

    async def wait_news(self, number: int) -> None:
        """Wait until there is an entry after `number`."""
        await trio.lowlevel.checkpoint()
        while self.last <= number:
            await self._added.wait()

    # ------------------------------------------------------------------------------------------------------- hooks

    def member_changed(self, name: str, status: str) -> None:
        """Add an entry for a member whose status changed."""
        before = self._statuses.pop(name, None)
        if status != "forgotten":
            self._statuses[name] = status
        kind, text = describe_status_change(before, status)
        self.put(kind, name, f"{name} {text}")

    def ring_changed(self, service: str, version: str, nodes: int) -> None:
        """Add an entry for a new ring of a service."""
        self.put("ring", service, f"the ring of {service} has {nodes} {'node' if nodes == 1 else 'nodes'} now")

    def duty_failed(self, duty: str, error: BaseException) -> None:
        """Add an entry for a background task that crashed. The error's message may hold user data and is left out."""
        self.put("duty", duty, f"{duty} crashed with {type(error).__name__} and is restarted")
