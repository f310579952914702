"""Reads and writes the stored progress of one workflow run, while a node executes that run.

An operation is a `Pending` in the key's state until its outcome makes it an `Entry` of the journal.

The methods of `Journal` change only the key in memory, and `Journal.checkpoint` commits all changes at once. A commit
has a bounded size, so the class also counts the bytes that wait for one.
"""

import hashlib
from collections.abc import Sequence
from typing import Final

from swimring import ProtocolError
from swimring.recipes.workflows.errors import Stuck
from swimring.recipes.workflows.operations.operation import Operation
from swimring.recipes.workflows.pending import Outcome, Pending
from swimring.recipes.workflows.run_state import REMINDER, Entry, OpenRun

_MAX_UNSAVED: Final = 1024 * 1024
"""Bytes of records after which a checkpoint is made. Usually one is made earlier, before a step or call is tried."""
_ENTRY_BYTES: Final = 2_000
"""What an entry counts with besides its value, so that many small ones make a checkpoint, too."""
_PAGE: Final = 500
"""The most entries of the journal that a replay reads at once. Of large ones it reads fewer."""


class Journal:
    """The stored operations of a run, and how much of them no checkpoint has committed.

    Attributes:
        last_outcome_at: the time of the last entry that was read or appended; 0 without one.
        history: in a simulation, all entries that were read or appended; else None. `Execution._check_repeats` replays
            them a second time, so that a test finds a workflow that is not deterministic.
    """

    def __init__(self, run: OpenRun, *, was_cut_off: bool) -> None:
        """``was_cut_off`` says that the last attempt of the run's reminder has not returned, as after a crash."""
        self._run = run
        self._must_renew_reminder = was_cut_off
        self._has_progress = False
        self._unsaved_bytes = 0  # an estimate, in which a change of the state alone counts 1
        self.last_outcome_at = 0.0
        self.history: Final[list[Entry] | None] = [] if run.node.host.is_simulated else None

    @property
    def has_changes(self) -> bool:
        """Whether the execution has changed anything since its last checkpoint began."""
        return self._unsaved_bytes > 0

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the changes are so large that they should be committed before further ones."""
        return self._unsaved_bytes >= _MAX_UNSAVED

    @property
    def takes_arguments(self) -> bool:
        """Whether the next checkpoint has capacity for the arguments of a further step or call."""
        return self._unsaved_bytes < 2 * _MAX_UNSAVED

    async def read(self, after: int) -> Sequence[Entry]:
        """Return some entries that follow ``after`` others; none at the end.

        Raises:
            Stuck: the records cannot be read, or some are missing.
        """
        if after >= self._run.own.view.finished:
            return []
        try:
            page = await self._run.journal._read_some(after=after, limit=_PAGE)  # noqa: SLF001 - bounds the bytes
        except ProtocolError as error:
            raise Stuck(f"the journal cannot be read behind its entry {after}: {error}") from None
        # Records are numbered from 1. Going on behind a gap would run stored steps again.
        if not page or page[-1].id != after + len(page):
            raise Stuck(f"the journal has lost entries behind number {after} of {self._run.own.view.finished}")
        entries = [record.value for record in page]
        self.last_outcome_at = entries[-1].ended
        if self.history is not None:
            self.history[after:] = entries  # each order of tasks that is tried reads the journal anew
        return entries

    def add_pending(self, operation: Operation) -> Pending:
        """Write an operation that the workflow has asked for into the state."""
        self.note_change()
        run = self._run
        return run.state.add_pending(
            operation.id, kind=operation.kind, name=operation.name, origin=operation.origin, now=run.now()
        )

    def add_arguments(self, pending: Pending, arguments: dict[str, bytes]) -> None:
        """Write the encoded arguments of a step or call into a record."""
        self._run.arguments.put(pending.number, arguments)
        self._unsaved_bytes += sum(map(len, arguments.values()))

    async def repeat_call(self, failures: list[Entry]) -> None:
        """Write a call that has failed with these entries into the state again."""
        arguments = await self._run.arguments.get(failures[-1].number)
        pending = self._run.state.repeat_call(failures, now=self._run.now())
        if arguments is not None:
            self.add_arguments(pending, arguments)

    def append(self, operation_id: str, outcome: Outcome, *, asked: int | None) -> None:
        """Move an operation from the state to the journal.

        ``asked`` is a checksum of all operations that the workflow has asked for so far, which a replay compares.
        """
        state = self._run.state
        entry = state.entry_for(operation_id, outcome, asked=asked, now=self._run.now())
        self._run.journal.append(entry)
        state.note_appended(entry)
        self.last_outcome_at = entry.ended
        self._unsaved_bytes += _ENTRY_BYTES + len(outcome.value)
        self.note_progress()
        if self.history is not None:
            self.history.append(entry)

    def begin_anew(self, arguments: dict[str, bytes], *, version: int) -> None:
        """Delete all records and replace the arguments. There is no await in between, so one commit has both."""
        records, _may_edit = self._run.own.open_records()
        records.log.end()  # drops the records of every kind, as the deletion of the key would
        # Not random: after a restore, the continuations that follow the backup have to repeat the ids of their steps.
        token = hashlib.blake2b(f"{self._run.state.token} {self._run.id}".encode(), digest_size=16).hexdigest()
        self._run.state.begin_anew(arguments, version=version, token=token)

    def note_change(self) -> None:
        """Note that a `Pending` was changed."""
        self._unsaved_bytes += 1

    def note_progress(self) -> None:
        """Note that the next checkpoint gets the run further than any earlier execution has: see `checkpoint`."""
        self._has_progress = True

    async def checkpoint(self) -> None:
        """Commit all changes.

        Raises:
            OwnershipLost: the key has moved, or the storage does not answer.
        """
        self._unsaved_bytes = 0
        if self._must_renew_reminder and self._has_progress:
            # A reminder is parked after three attempts that end with their node, although the run may have advanced in
            # each. Setting it anew commits too, and resets that count. That must wait for progress. Otherwise a run
            # that kills each node at the same place would reset the count each time, and never be parked.
            self._must_renew_reminder = False
            await self._run.own.remind(REMINDER, after=0)
        else:
            await self._run.own.checkpoint()
