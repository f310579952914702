"""Keeps another node informed of who is present, for the recipe `Presence`. It runs on Trio and on asyncio.

An `Entry` stands for one person in one place, for as long as a block of ``async with presence.join(...)`` runs. An
entry without a payload says that its block has ended. A client reports its entry to any node with the service, and each
node reports its own entries and those of its clients to the owner of the place. Both use a `Report`.

A report sends the changed entries over a channel in batches, and the other side confirms each batch. If the channel
breaks, the report opens another one and sends all entries again, because the receiver may be a new node.
"""

import math
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from types import TracebackType

from swimring import Caller, ConnectionLost, HandlerFailed, NodeClosed, OpenChannel, SwimringError
from swimring.recipes._shared.backoff import JitteredBackoff
from swimring.service.recipe_interface import is_lasting_refusal

from .attendance import Entry

type ReportChannel = OpenChannel[Entry, bool, None]
"""The channel to a handler that takes entries, and confirms all of them after one that `Entry.is_last`."""


class Report:
    """Some entries, and the task that reports them. It begins with its first entry and ends with its last one."""

    def __init__(
        self,
        caller: Caller,
        open_channel: Callable[[], AbstractAsyncContextManager[ReportChannel]],
        *,
        backoff: JitteredBackoff,
        is_patient: bool,
    ) -> None:
        """Call `put`, then run `run` in a task.

        Args:
            caller: sends the calls.
            open_channel: opens the channel.
            backoff: the pauses before it is opened again.
            is_patient: whether to try again although no node could be reached yet.
        """
        self._loop = caller.event_loop
        self._open_channel = open_channel
        self._backoff = backoff
        self._is_patient = is_patient
        self._entries: dict[str, Entry] = {}
        """All entries by id. One whose block has ended stays until the other side has confirmed that."""
        self._unsent: dict[str, None] = {}
        self._puts = self._confirmed = 0
        """How many entries were put, and how many of them have been confirmed."""
        self._news = self._loop.event()
        """Set at the next confirmation, or failure."""
        self._idle = self._loop.scope()
        """Waits for the end of the channel, and is cancelled if there is something to send."""
        self._failure: tuple[Exception, TracebackType | None] | None = None
        """Why nothing can be reported, with its first traceback: each block that raises the error would lengthen it."""
        self._failed = self._loop.event()
        self._refusal: SwimringError | None = None
        """A lasting refusal, such as by access rights. Waits for a confirmation raise it, but running blocks go on."""

    def put(self, entry: Entry) -> None:
        """Report a new entry, or another value of one."""
        self._entries[entry.id] = entry
        self._unsent[entry.id] = None
        self._puts += 1
        self._idle.cancel()

    def is_present(self, entry_id: str) -> bool:
        """Return whether the block of an entry still runs."""
        entry = self._entries.get(entry_id)
        return entry is not None and entry.payload is not None

    async def wait_confirmed(self) -> None:
        """Wait until everything that was put has been confirmed.

        Raises:
            Exception: it cannot be reported. This is the reason.
        """
        await self._wait_settled()
        self.check()
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)

    async def _wait_settled(self) -> None:
        puts = self._puts
        while self._failure is None and self._confirmed < puts:
            await self._news.wait()
            if self._refusal is not None:
                return

    async def end(self, entry: Entry) -> None:
        """Report that the block of an entry has ended; return when this is confirmed, or cannot be."""
        self.put(replace(entry, payload=None))
        await self._wait_settled()

    async def wait_failed(self, cancel_block: Callable[[], object]) -> None:
        """Cancel a block when its entry cannot be reported. `check` raises the reason."""
        await self._failed.wait()
        cancel_block()

    def check(self) -> None:
        """Check that entries can be reported.

        Raises:
            Exception: they cannot. This is the reason.
        """
        if self._failure is not None:
            error, trace = self._failure
            raise error.with_traceback(trace)

    async def run(self) -> None:
        """Report until all entries have ended, or cannot be reported."""
        try:
            while self._entries:
                try:
                    async with self._open_channel() as channel:
                        await self._send_all(channel)
                except NodeClosed, HandlerFailed:
                    raise
                except SwimringError as error:  # the other node is lost or leaves
                    # Give up if no node was ever reached, unless the report is patient. A lost connection shows that
                    # one was, and so does a confirmed batch, after which each report is patient.
                    if not (self._is_patient or isinstance(error, ConnectionLost)):
                        raise
                    if is_lasting_refusal(error):
                        self._publish(refusal=error)
                if self._entries:
                    await self._loop.sleep_until(self._loop.now() + self._backoff.next_pause())
        except Exception as error:  # noqa: BLE001 - it is raised in the blocks whose entries these are
            self.fail(error)

    def _publish(self, *, refusal: SwimringError | None) -> None:
        """Wake the tasks that wait for a confirmation."""
        self._refusal = refusal
        self._news.set()
        self._news = self._loop.event()

    def fail(self, error: Exception) -> None:
        """Raise ``error`` in the blocks whose entries these are."""
        self._failure = error, error.__traceback__
        self._failed.set()
        self._news.set()

    async def _send_all(self, channel: ReportChannel) -> None:
        """Send all entries, then each that changes, until none is left or the channel ends."""
        self._unsent = dict.fromkeys(self._entries)
        while self._entries:
            if not self._unsent:
                # `put` cancels this scope, and the loop then goes on to send the new entry.
                with self._loop.scope(deadline=math.inf) as self._idle:
                    await anext(channel, None)
                    return  # the other node has ended it
                continue
            sent = [self._entries[id_] for id_ in self._unsent]
            puts = self._puts
            self._unsent = {}
            for entry in sent[:-1]:
                await channel.send(entry)
            await channel.send(replace(sent[-1], is_last=True))
            if await anext(channel, None) is None:
                return
            self._is_patient = True
            self._backoff.reset()
            for entry in sent:
                # Forget an ended entry, unless `put` has replaced it while the batch was on its way.
                if entry.payload is None and self._entries[entry.id] is entry:
                    del self._entries[entry.id]
            self._confirmed = puts
            self._publish(refusal=None)
        await channel.result()
