"""The *hand-off*: what a key that moves or closes leaves for its next owner.

Unlike a commit, a hand-off never waits. The backend takes it at once, and passes it on to the next owner.
So a change whose save was put off survives a planned move, though not a crash.

A working state is invalid if no write can store it, because its type or its size is wrong.
"""

import logging
from contextlib import suppress

from swimring.errors import Overloaded, OwnershipLost

from .open_state import OpenState

_log = logging.getLogger("swimring.ownership")


def hand_off_changes(working: OpenState) -> None:
    """Store what is not committed. The key's `Activation` calls this at its closing, when no handler runs any more.

    Only a working state that is invalid makes the two branches differ:

        the key has                       the hand-off       because
        a pending state, or staged work   rolls back first   an error would lose them together with the invalid state
        a known reason to be invalid      rolls back first   only that checks the size, and the records of a missing key
        neither                           fails              the last commit has all that could be saved

    A failure is only logged: the next owner gets the last commit.
    """
    log = working.log
    has_pending_state = log.is_pending and bool(log.last)
    has_work_to_lose = has_pending_state or bool(log.staged)
    needs_check = working.may_be_invalid or working.is_missing
    try:
        if has_work_to_lose or needs_check:
            state = log.take_final(working.roll_back_if_invalid)
        else:
            state = log.take_final(working.encode_or_reject)
        if state is not None:
            working.lease.backend.hand_off(working.lease, working.prepare_content(state))
    except Exception as error:  # noqa: BLE001 - types that were registered are encoded by code of the application
        text = "the state of %s was not handed off after its last checkpoint: %r"
        _log.warning(text, working.lease, error, extra={"event": "handoff.failed"})


def hand_off_reminders(working: OpenState) -> None:
    """Store the reminders alone. A running reminder does so before a move or a restart of its key cancels it.

    They go with the state of the last write, because the handler may be amid a change of the working state.
    """
    state = working.log.state_for_reminders
    if state is not None:
        with suppress(Overloaded, OwnershipLost):  # the next owner then finds the reminders of the last commit
            working.lease.backend.hand_off(working.lease, working.prepare_content(state))
