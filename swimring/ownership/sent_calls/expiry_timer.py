"""Lets a key with ``forget_after`` expire on time although its sent calls wait.

A stored copy has to stay while it has sent calls, and each of their commits renews it as a use would. So from the first
of these commits on, the key has a timer, which is stored as a reminder with the name `EXPIRY`. Its ``began`` is the
last true use. When it is due, the outbox deletes the key, and the calls outlast that as any deletion.

Invariant: the timer lags behind the last use by at most half a grace, and is due a whole grace after ``forget_after``.
"""

import math
from contextlib import suppress
from typing import Final

from swimring.errors import SwimringError
from swimring.ownership.activation.activation import Activation
from swimring.ownership.turns.key_lock import in_turn
from swimring.state import EXPIRY, SEND, Reminders, StoredReminder, delays_expiry, find_expiry_timer, kind_of

_JUST_USED: Final = 1.0
"""Seconds after a use in which the commit of the last call may pass for that use, and so needs no timer."""


def with_expiry_timer(key: Activation, reminders: Reminders) -> Reminders:
    """Return ``reminders`` with the timer that their commit needs, or without one."""
    limits = key.owned.limits
    timer = find_expiry_timer(reminders)
    others = reminders if timer is None else tuple(other for other in reminders if other is not timer)
    if limits.forget_after == math.inf or not (key.log.exists and key.log.is_usable):
        return others
    now = key.table.context.boot_time()
    used_at = now if key.is_in_use else key.used_at
    if now < used_at + _JUST_USED and not any(other.name == SEND for other in others):
        return others
    due = used_at + limits.ignore_after
    if due <= now and _keeps_state(others):
        due = now + limits.ignore_after  # the end of a reminder is a use, so the key lives at least that long
    if timer is not None and now < timer.due <= due < timer.due + limits.grace / 2:
        return reminders
    return (StoredReminder(name=EXPIRY, due=due, began=used_at), *others)


def is_timer_late(key: Activation) -> bool:
    """Return whether the key has a timer that the last use has outdated."""
    timer = find_expiry_timer(key.log.reminders)
    return timer is not None and timer.began is not None and key.used_at >= timer.began + key.owned.limits.grace / 2


async def renew_timer(key: Activation) -> None:
    """Commit the last use of a key in its timer."""
    with suppress(SwimringError):  # the write stays pending, as that of any cancelled checkpoint
        if await key.wait_open() and (reminders := with_expiry_timer(key, key.log.reminders)) != key.log.reminders:
            key.log.set_reminders(reminders)
            key.log.write_answers()
            await key.working.wait_committed()


async def expire_if_due(key: Activation) -> None:
    """Delete a key whose timer is due; raises as a checkpoint."""
    if _has_expired(key):
        async with in_turn(key, is_call=False):
            if _has_expired(key):
                key.working.write_deletion()
                await key.working.wait_committed()
                key.note_deleted()


def _keeps_state(reminders: Reminders) -> bool:
    """Return whether work waits that the expiry of the state would lose."""
    return delays_expiry(tuple([reminder for reminder in reminders if kind_of(reminder).delays_expiry]))


def _has_expired(key: Activation) -> bool:
    if find_expiry_timer(key.log.reminders) is None or key.is_in_use or _keeps_state(key.log.reminders):
        return False
    return key.table.context.boot_time() >= key.used_at + key.owned.limits.ignore_after
