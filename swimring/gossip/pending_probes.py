"""Matches the answers that arrive in datagrams to the probes that wait for them.

A *probe* tests whether one member, the *target*, is alive. This node pings it, and may ask some other members, the
*helpers*, to ping it too. All those requests have the same sequence number, which each answer repeats:

    `Ack`             the target has answered, directly or through a helper
    `Nack`            a helper has had no answer either, which shows at least that this node's own network works
    `RefusalAnswer`   whether the target's machine has refused a helper's connection

The task that probes opens a `PendingProbe` and waits on it. The task that receives datagrams calls
`PendingProbes.take`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from swimring.identity import NodeId
from swimring.swim import Ack, Envelope, Nack, RefusalAnswer
from swimring.wakeup import Wakeup

from .packet_sender import PacketSender


class PendingProbe:
    """A probe of one member: the request to the member itself and to the members asked for help."""

    def __init__(self, sequence: int, target: NodeId) -> None:
        """Wait for the ack of ``target`` with this sequence number."""
        self.sequence = sequence
        self.target = target
        self.acked = trio.Event()
        self.asked: set[str] = set()
        """The names of the helpers. The task that probes adds them."""
        self.answered: set[str] = set()
        self.nacked: set[str] = set()
        self.refused: set[str] = set()
        self.acked_by: str = ""
        self.news = Wakeup()

    def take(self, envelope: Envelope) -> None:
        """Record an answer if it comes from the target or from a member that was asked for help."""
        source = envelope.source
        helper = source.name in self.asked
        self.answered.add(source.name)
        match envelope.message:
            case Ack() if helper or source == self.target:
                self.acked_by = self.acked_by or source.name
                self.acked.set()
            case Nack() if helper:
                self.nacked.add(source.name)
            case RefusalAnswer(refused=True) if helper:
                self.refused.add(source.name)
        self.news.set()

    async def wait_refused(self, count: int) -> None:
        """Wait until ``count`` of the members that were asked report a refused connection."""
        while len(self.refused) < count:
            await self.news.wait()

    async def wait_all_answered(self) -> None:
        """Wait until each member that was asked has answered."""
        while not self.asked <= self.answered:
            await self.news.wait()


class PendingProbes:
    """All probes in progress; each is opened by a task that waits for it."""

    def __init__(self, sender: PacketSender) -> None:
        """Take sequence numbers from ``sender``.

        The next probes choose their helpers by two attributes. ``unresponsive`` holds the members that have not
        answered since a failed probe: they are asked last. ``reached_by`` maps a member that does not answer us
        directly to the helper that reached it last: that one is asked first.
        """
        self._sender = sender
        self._open: dict[int, PendingProbe] = {}
        self.unresponsive: set[str] = set()
        self.reached_by: dict[str, str] = {}

    @contextmanager
    def open(self, target: NodeId) -> Iterator[PendingProbe]:
        """Open a probe of ``target``. Answers after the end of the block are ignored."""
        probe = PendingProbe(self._sender.next_sequence(), target)
        self._open[probe.sequence] = probe
        try:
            yield probe
        finally:
            del self._open[probe.sequence]
            if not probe.acked.is_set():
                self.unresponsive |= {target.name, *probe.asked} - probe.answered
            self._note_reached_by(probe)

    def _note_reached_by(self, probe: PendingProbe) -> None:
        """Remember the helper that has reached the target. Forget it after a failure, or a direct answer."""
        name = probe.target.name
        if probe.acked_by in probe.asked:
            self.reached_by[name] = probe.acked_by
        elif probe.acked_by == name or self.reached_by.get(name) in probe.asked:
            self.reached_by.pop(name, None)

    def take(self, envelope: Envelope) -> None:
        """Pass an answer to its probe."""
        probe = self._open.get(envelope.sequence)
        if probe is not None:
            self.unresponsive.discard(envelope.source.name)
            probe.take(envelope)

    def forget(self, known: Callable[[str], object]) -> None:
        """Drop the names for which ``known`` returns nothing."""
        self.unresponsive = {name for name in self.unresponsive if known(name)}
        self.reached_by = {name: relay for name, relay in self.reached_by.items() if known(name)}
