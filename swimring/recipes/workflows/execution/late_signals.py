"""Late signals: those that arrive just after the run's wait for them has timed out.

The run may be about to end. It would then never read the signal, although the sender was told that it arrived. So the
sender is held for a moment. Afterwards the run has usually either ended, so that the sender gets `NoSuchRun`, or waits
again. This narrows the race and does not close it: `RunInfo.unread_signals` shows the rest.
"""

import trio

from swimring.recipes.workflows.operations.operation import Timer


class LateSignals:
    """The signals of one execution whose senders have to be held."""

    def __init__(self) -> None:
        self._holds: dict[str, trio.Event] = {}

    def hold_for(self, signal: str) -> trio.Event | None:
        """Return the event that a sender of ``signal`` has to wait for, if there is one."""
        return self._holds.get(signal)

    def note_timeout(self, signal: str) -> None:
        """Hold the senders of a signal whose wait has timed out."""
        self._holds.setdefault(signal, trio.Event())

    def note_timer(self, timer: Timer) -> None:
        """Release senders, because the run sleeps or waits again and so is not about to end."""
        if timer.seconds != 0:
            self.release_all()
        elif timer.name in self._holds:
            # A run that empties its mailbox before it ends looks for one signal after the other, and waits for none.
            self._holds.pop(timer.name).set()

    def release_all(self) -> None:
        """Release all senders."""
        for hold in self._holds.values():
            hold.set()
        self._holds.clear()
