"""The fullest copy that a key may store fits into one message."""

import pytest

from swimring.codec import encode
from swimring.identity import MAX_KEY_BYTES, Fence
from swimring.mux import Limits
from swimring.ownership.reminders.attempt import NOTES_OF_A_KEY
from swimring.state import (
    MAX_ANSWERS_BYTES,
    MAX_ERROR,
    MAX_REMINDERS,
    MAX_REMINDERS_WITH_RESERVE,
    MAX_STATE_BYTES,
    SEND,
    CallNotes,
    Note,
    Outcome,
    StateCopy,
    StoredReminder,
    cut_errors,
    fits_into_copy,
    read_copy,
)
from swimring.state.capacity import MAX_BYTES_WITH_RESERVE, WIRE_BYTES


def failed_call(size):
    notes = CallNotes(are_complete=True)
    notes.put(bytes(8), 1, Note(outcome=Outcome.FAILED, generation=100_000, meaning=bytes(8)))
    return StoredReminder(
        name=SEND, id="i" * 16, data=bytes(size - 16), token=bytes(8), due=0.1, attempt=100_000, failures=100_000,
        began=0.1, notes=notes.to_bytes(), origin=bytes(26), line="l" * 16, error="\N{HOURGLASS}" * MAX_ERROR,
    )  # fmt: skip


@pytest.mark.parametrize("count", [1, MAX_REMINDERS, MAX_REMINDERS_WITH_RESERVE])
def test_the_fullest_copy_fits_into_a_message_and_is_read(count):
    calls = cut_errors((failed_call(400_000 // count),) * count)
    state = bytes(MAX_BYTES_WITH_RESERVE - 400_000 - count * WIRE_BYTES)
    assert fits_into_copy(len(state), calls)
    assert count < MAX_REMINDERS_WITH_RESERVE or not fits_into_copy(len(state) + 1, calls)
    copy = StateCopy(
        state_key=("s" * 128, bytes(MAX_KEY_BYTES)), fence=Fence(2**62, "n" * 128), sequence=2**62, replicas=1,
        state=state, answers=bytes(2 * MAX_ANSWERS_BYTES), reminders=calls,
    )  # fmt: skip
    assert len(encode(copy.to_wire())) + NOTES_OF_A_KEY + 1024 < Limits().message
    read = read_copy(copy.to_wire()).reminders
    assert (len(read), len(read[0].error), bool(read[-1].error)) == (count, MAX_ERROR, True)


@pytest.mark.parametrize("may_use_reserve", [False, True])
def test_only_sent_calls_go_beyond_the_limits_of_a_key_and_only_into_its_reserve(may_use_reserve):
    call, reminder = failed_call(100), StoredReminder(name="ring", data=bytes(100), due=0.0)
    assert fits_into_copy(MAX_STATE_BYTES - 100, (call,), may_use_reserve=may_use_reserve)
    assert fits_into_copy(MAX_STATE_BYTES, (call,), may_use_reserve=may_use_reserve) == may_use_reserve
    assert fits_into_copy(0, (call,) * (MAX_REMINDERS + 1), may_use_reserve=may_use_reserve) == may_use_reserve
    assert not fits_into_copy(MAX_STATE_BYTES, (reminder,), may_use_reserve=may_use_reserve)
    assert not fits_into_copy(0, (reminder,) * (MAX_REMINDERS + 1), may_use_reserve=may_use_reserve)
    assert not fits_into_copy(0, (call,) * (MAX_REMINDERS_WITH_RESERVE + 1), may_use_reserve=may_use_reserve)
