"""The commits around a consumer's call with ``once=True``.

The records of a window share one commit, so a crash repeats them all, perhaps so much later that a callee has forgotten
their calls. So a record that makes such a call gets two commits:

    before its first call   the records before it are done, so that a crash leaves only this one in doubt
    behind its handler      it is done itself

After a crash, each record gets the second commit: a further crash has to count against the record that causes it.

Invariant: of the records behind the committed cursor, only the first can have made a call with ``once=True``.
"""

from swimring.ownership.reminders.open_key import NextReminders

from .backlog import Backlog
from .round_reminder import RoundReminder


class OnceCommits:
    """Those of one round."""

    __slots__ = ("_backlog", "_follows_crash", "_may_call", "_reminders", "_stored", "needs_commit_behind")

    def __init__(
        self, reminders: NextReminders, backlog: Backlog, stored: RoundReminder, *, follows_crash: bool
    ) -> None:
        """``follows_crash`` says that the last round has ended with its node."""
        self._reminders = reminders
        self._backlog = backlog
        self._stored = stored
        self._follows_crash = follows_crash
        self._may_call = False
        """Whether a commit shows that the records in hand are the first behind the cursor."""
        self.needs_commit_behind = follows_crash
        """Whether the end of the records in hand has to be committed before the next begin."""

    def begin_record(self) -> None:
        """Note that the handler gets the next record or batch."""
        self._may_call = False
        self.needs_commit_behind = self._follows_crash

    def note_call(self) -> None:
        """Note that the handler makes a call with ``once=True``."""
        self.needs_commit_behind = True

    async def before_call(self) -> None:
        """Commit the records before those in hand as done."""
        in_hand, current = self._stored.in_hand, self._stored.find()
        if self._may_call or not in_hand or current is None:
            return
        if self._backlog.done_committed + 1 < in_hand[0].id:
            self._stored.note(current)  # the records between may be deleted ones, which the cursor has not passed
            await self._reminders.commit()
        self._may_call = True
