"""Tracks whether a running try of a workflow step can have been overtaken by another try of the same step.

A try stays on its node even if the workflow run moves to another owner, which then waits for it. A run begins another
try only after it has stopped waiting for this one. So a try that some owner has awaited all the time is the *sole* one,
and can send its calls as new ones. Otherwise this can happen:

    this node                                  the next owner of the run
    begins a try, and pauses for ten minutes   begins another try, which makes a debit
    wakes; the try makes the same debit

A `Heartbeat` marks the awaited tries every few seconds. Here the first try finds a gap in those marks, and so sends its
debit as a possible repetition, and not as a new call.
"""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from swimring import NodeView
from swimring.recipes.workflows.pending import TryResult
from swimring.service.recipe_interface import start_clean

_UNAWAITED_FOR: Final = 10.0
"""Seconds without a waiting owner after which the run may have begun another try.

A shorter gap is harmless, because a key that both tries call remembers its answer to the first call for a minute.
"""


class AwaitedTry:
    """One try of a step.

    Attributes:
        watchers: a function for each owner of the run that waits for the try. Each is called with the result.
        result: None until `end`.
    """

    def __init__(self, now: Callable[[], float], planned_at: float) -> None:
        self._now = now
        self._awaited_at = planned_at
        self._has_had_gap = False
        self.watchers: Final[list[Callable[[TryResult], None]]] = []
        self.result: TryResult | None = None

    def is_sole(self) -> bool:
        """Return whether the run has waited for this try all the time. Once False, it stays False."""
        return not (self._has_had_gap or self._is_in_gap())

    def _is_in_gap(self) -> bool:
        return self._now() >= self._awaited_at + _UNAWAITED_FOR

    def note_awaited(self) -> None:
        """Note that an owner of the run waits for the try at this moment."""
        if self._is_in_gap():
            self._has_had_gap = True
        self._awaited_at = self._now()

    def excuse_gap(self) -> None:
        """Count time that a simulation has skipped as awaited: no other try can have begun in it."""
        self._awaited_at = self._now()

    def watch(self, on_end: Callable[[TryResult], None]) -> None:
        """Add a watcher to a try that has no result yet."""
        self.note_awaited()
        self.watchers.append(on_end)

    async def wait(self) -> TryResult:
        """Wait for the end of the try, on behalf of the owner of its run."""
        if self.result is None:
            ended = trio.Event()

            def on_end(_result: TryResult) -> None:
                ended.set()

            self.watch(on_end)
            try:
                await ended.wait()
            finally:
                self.unwatch(on_end)
        assert self.result is not None
        return self.result

    def unwatch(self, on_end: Callable[[TryResult], None]) -> None:
        """Remove a watcher, unless it has had the result."""
        if self.result is None:
            self.watchers.remove(on_end)

    def end(self, result: TryResult) -> None:
        """Give ``result`` to the watchers."""
        self.result = result
        while self.watchers:
            self.watchers.pop()(result)


class Heartbeat:
    """Marks each try with a watcher as awaited, again and again. A pause of this process then shows as a gap."""

    def __init__(self, node: NodeView, nursery: trio.Nursery, tries: Mapping[str, AwaitedTry]) -> None:
        """``tries`` is the node's table of tries, which the heartbeat only reads."""
        self._node = node
        self._nursery = nursery
        self._tries = tries
        self._is_running = False

    def ensure_running(self) -> None:
        """Start the task of the heartbeat, unless it runs. It ends when no try is left."""
        if not self._is_running:
            self._is_running = True
            # The task serves all runs, so it must not inherit the context variables of the one that needs it first.
            start_clean(self._nursery, self._note_awaited, name="swimring awaited steps")

    async def _note_awaited(self) -> None:
        # Both blocks matter only to a simulation that skips idle time. `upkeep` lets it postpone this sleep, and
        # `on_skip` reports each skip, which would otherwise look like a pause.
        loop = self._node.event_loop
        with loop.on_skip(self._excuse_gap):
            while self._tries:
                with loop.upkeep():
                    await trio.sleep(_UNAWAITED_FOR / 3)
                for watched in self._watched_tries():
                    watched.note_awaited()
        self._is_running = False

    def _excuse_gap(self, _seconds: float, _renewed: object) -> None:
        for watched in self._watched_tries():
            watched.excuse_gap()

    def _watched_tries(self) -> list[AwaitedTry]:
        return [awaited for awaited in self._tries.values() if awaited.watchers]
