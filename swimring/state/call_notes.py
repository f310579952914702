"""What a failed attempt of a reminder, or of a step of a workflow, notes about its calls that take effect once.

The next attempt makes the same calls again, perhaps minutes later. A key in memory has forgotten its answers by then,
so the caller carries them itself. The notes also show which calls were never sent, and those can run without a doubt.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from swimring._internal.value_class import value_class
from swimring.codec import decode, encode
from swimring.errors import RemoteProtocolError

MAX_NOTES_BYTES: Final = 4 * 1024
"""The notes of one reminder or step."""
_NOTE_BYTES: Final = 12
"""The most that CBOR adds to the name and the answer of a note."""
_MOST_NOTES: Final = 512
"""Notes in memory, which are more than fit into `MAX_NOTES_BYTES`. An attempt may make calls for hours."""


class Outcome(IntEnum):
    """What is known about a call."""

    FAILED = 0
    """Its handler has raised, so it has left its own key as it was. Calls that the handler has made may count."""
    IN_DOUBT = 1
    """It was sent and got no answer."""
    ANSWERED = 2
    UNCHANGED = 3
    """It was answered and left its key as it was, so its answer may be out of date."""


@value_class
class Note:
    """The note about one call."""

    outcome: Outcome
    answer: bytes = b""
    generation: int = 0
    """How many ids of this call an error has closed: see `HandlerFailed.is_stored`."""


class CallNotes:
    """The notes about the calls of all attempts, by the name of each call."""

    def __init__(self, stored: bytes = b"", *, are_complete: bool) -> None:
        """Read what `to_bytes` has returned. ``are_complete`` is false if an earlier attempt has stored no notes."""
        self._notes: dict[bytes, Note] = {}
        self._has_all = True
        try:
            if stored:
                self._has_all, entries, *_ = decode(stored)
                for name, outcome, answer, generation, *_ in entries:
                    self._notes[name] = Note(outcome=Outcome(outcome), answer=answer, generation=generation)
        except (RemoteProtocolError, TypeError, ValueError):
            self._notes, self._has_all = {}, False
        self.are_complete: Final = are_complete and self._has_all
        """Whether a call without a note was never sent by an earlier attempt."""
        self._answer_bytes = sum(len(note.answer) for note in self._notes.values())

    def get(self, name: bytes) -> Note | None:
        """Return the note about a call."""
        return self._notes.get(name)

    def put(self, name: bytes, note: Note | None) -> None:
        """Replace the note about a call. One that cannot be stored is left out, and the notes are incomplete."""
        old = self._notes.pop(name, None)
        self._answer_bytes -= 0 if old is None else len(old.answer)
        if note is None:
            return
        has_space = len(self._notes) < _MOST_NOTES and self._answer_bytes + len(note.answer) <= MAX_NOTES_BYTES
        if has_space or (note.generation and not note.answer):
            self._notes[name] = note
            self._answer_bytes += len(note.answer)
        else:
            self._has_all = False

    def to_bytes(self, *, limit: int = MAX_NOTES_BYTES) -> bytes:
        """Return the notes that fit into ``limit`` bytes; nothing if there are none.

        Notes about closed ids come first, and may take `MAX_NOTES_BYTES` whatever the ``limit``: without its note,
        such a call would get its stored error at every attempt.
        """
        entries: list[list[object]] = []
        size = _NOTE_BYTES
        for name, note in sorted(self._notes.items(), key=lambda item: (not item[1].generation, len(item[1].answer))):
            size += _NOTE_BYTES + len(name) + len(note.answer)
            if size > (MAX_NOTES_BYTES if note.generation and not note.answer else limit):
                break
            entries.append([name, int(note.outcome), note.answer, note.generation])
        has_all = self._has_all and len(entries) == len(self._notes)
        return b"" if has_all and not entries else encode([has_all, entries])
