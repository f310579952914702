"""What one copy of a key may carry, so that it fits into a message between nodes.

    state, reminders and sent calls    840 KiB    `fits_into_copy`
    error texts of failed messages      16 KiB    `cut_errors`
    notes of failed attempts            32 KiB    ``NOTES_OF_A_KEY``
    answers                            128 KiB    ``MAX_ANSWERS_BYTES``, twice
    names and headers                    8 KiB

Handlers fill a key up to `MAX_STATE_BYTES` and `MAX_REMINDERS`. The rest of the first row is a *reserve*. Without it,
two keys that send to each other could stop for good:

    ada   is full of calls to bob.   The handler of bob's first call sends an answer, and finds no place
    bob   is full of calls to ada.   The same

So a handler that receives a sent call may fill the reserve, and a state may grow although calls wait.
"""

from dataclasses import replace
from typing import Final

from .copies import MAX_STATE_BYTES
from .reminders import MAX_REMINDERS, MAX_REMINDERS_WITH_RESERVE, Reminders, size_of_reminders
from .work_kinds import WITHOUT_PROGRAM, Place, for_handlers

MAX_BYTES_WITH_RESERVE: Final = 840 * 1024
"""A state with its reminders and sent calls, of which each counts `WIRE_BYTES` more."""
WIRE_BYTES: Final = 192
"""The most that a sent call takes in a message beside its id and its data, with its notes and a short error text."""
_ERRORS_OF_A_KEY: Final = 16 * 1024
_SHORT_ERROR: Final = 24
"""Bytes that each error text keeps. They have the name of its class."""


def fits_into_copy(state_size: int, reminders: Reminders, *, may_use_reserve: bool = True) -> bool:
    """Return whether a key may store a state with these reminders."""
    size = state_size + size_of_reminders(reminders)
    if size <= MAX_STATE_BYTES and len(reminders) <= MAX_REMINDERS:
        return True
    if not may_use_reserve:
        return False
    own = for_handlers(reminders)
    if state_size + size_of_reminders(own) > MAX_STATE_BYTES or len(own) > MAX_REMINDERS:
        return False
    count = sum(WITHOUT_PROGRAM[reminder.name].place is not Place.SPARE for reminder in reminders)
    return count <= MAX_REMINDERS_WITH_RESERVE and size + count * WIRE_BYTES <= MAX_BYTES_WITH_RESERVE


def can_add_mark(reminders: Reminders) -> bool:
    """Return whether a key may have records, whose mark is stored as one more reminder."""
    return len(reminders) < MAX_REMINDERS or len(for_handlers(reminders)) < MAX_REMINDERS  # each edit asks


def cut_errors(reminders: Reminders) -> Reminders:
    """Return the reminders with bounded error texts. Those of the oldest stay whole."""
    room = _ERRORS_OF_A_KEY
    bounded = list(reminders)
    for index, reminder in enumerate(reminders):
        if reminder.error:
            text = reminder.error.encode()
            room -= len(text)
            if room < 0 and len(text) > _SHORT_ERROR:
                bounded[index] = replace(reminder, error=text[:_SHORT_ERROR].decode(errors="ignore"))
    return tuple(bounded)
