"""Warns of a handler that has failed behind a change, and has not said whether that change should stay.

The import refuses such a handler only if it names ``own.state`` itself, and takes an idempotent one for a read.
"""

import logging
from contextlib import suppress
from typing import Final

from swimring.rpc import IncomingCall
from swimring.service import REMINDER_COMMAND

lazy from .activation import Activation

_HALF_DONE: Final = (
    "%s:%s has changed key %r and then ended with %s, and the change stays. Say once=True to undo it in such a case, "
    "or once=False if it has to stay"
)

_log = logging.getLogger("swimring.ownership")


def report_half_done(key: Activation, call: IncomingCall | None, error: BaseException, *, has_state: bool) -> None:
    """Log once for each handler. Call it before the failed turn ends. ``has_state``: it has used ``own.state``."""
    if call is None or call.keeps_changes or (call.ns, call.cmd) in key.table.warned:
        return
    if call.cmd.startswith(REMINDER_COMMAND):  # `on_reminder` has asked for ``once=`` already
        return
    if _has_changed(key, has_state=has_state):
        key.table.warned.add((call.ns, call.cmd))
        _log.warning(_HALF_DONE, call.ns, call.cmd, key.key, type(error).__name__, extra={"event": "turn.half_done"})


def _has_changed(key: Activation, *, has_state: bool) -> bool:
    working, log, records = key.working, key.log, key.lease.records
    if not (key.owned.saves_changes and log.last):  # there is no write to compare with
        return False
    if working.is_deleted or working.has_put_off_save:  # the change may be that of another turn
        return False
    if log.staged or (records is not None and records.log.has_changes):
        return True
    with suppress(Exception):  # a state that cannot be stored is rolled back
        return has_state and working.encoded() != log.last
    return False
