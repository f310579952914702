"""Between a state object and its bytes. No function here changes its arguments.

The ``form`` of a declaration encodes states by their declared type.
"""

from contextlib import suppress
from typing import Any

from swimring._internal.error_codes import ErrorCode, with_code
from swimring._internal.value_class import value_class
from swimring.codec import UnknownFields, blame_notes
from swimring.errors import LocalProtocolError
from swimring.service import OwnedKeys, ValidState
from swimring.state import MAX_STATE_BYTES, Reminders, for_handlers, of_outbox, size_of_reminders


@value_class
class Unreadable:
    """Stands for a stored state that its type refuses. The key stays usable for handlers that replace or delete it."""

    raw: bytes
    reason: str


def decode_state(owned: OwnedKeys[Any], raw: bytes) -> tuple[Any, UnknownFields]:
    """Return a new state object or `Unreadable`, and the fields that only a newer version of the program knows."""
    try:
        return owned.load(raw)
    except Exception as error:  # noqa: BLE001 - code of the application checks the state
        return Unreadable(raw=raw, reason=str(error)), ()


def open_state(
    owned: OwnedKeys[Any], raw: bytes, last: ValidState | None = None
) -> tuple[Any, UnknownFields, ValidState | None]:
    """As `decode_state`, but also return the state as this program encodes it, if its checks have needed that.

    A rollback to the ``last`` valid state needs no checks.
    """
    if last is not None and last[0] == raw:
        with suppress(Exception):  # a constructor may refuse it by now
            return *owned.form.reload(last), last
    if owned.form.has_checks:
        with suppress(Exception):  # it cannot be read, or not be written again
            return owned.form.open(raw)
    return *decode_state(owned, raw), None


def too_large(state_size: int, reminders: Reminders) -> LocalProtocolError:
    """Return the error for a state that no write can store together with its reminders."""
    found = f"a state of {state_size} bytes"
    own = for_handlers(reminders)
    own_size = size_of_reminders(own)
    if own_size:
        found += f", and reminders of {own_size}"
    if (excess := state_size + own_size - MAX_STATE_BYTES) > 0:
        advice = blame_notes([reminder.data for reminder in own], excess=excess)
        problem = f"; at most {MAX_STATE_BYTES} are stored"
        problem += advice or ": keep what grows in records(), or spread it over more keys"
    else:
        waiting = of_outbox(reminders)
        problem = f", does not fit beside {len(waiting)} sent calls of {size_of_reminders(waiting)} bytes: "
        problem += "mend their receivers, or spread the calls over more keys"
    return with_code(ErrorCode.TOO_LARGE, LocalProtocolError(found + problem))
