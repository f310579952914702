"""What a round tells the operator about a record that is cancelled, or that may never end."""

import logging

from swimring._internal.key_lines import shell_words
from swimring._internal.nested_errors import leaves_of
from swimring.ownership.activation.activation import Activation
from swimring.ownership.leases.states import LeaseEvent
from swimring.rpc import OutgoingCall
from swimring.service import Later
from swimring.state import MAX_ERROR
from swimring.state.consumers import Progress

_log = logging.getLogger("swimring.ownership")


def log_deletion(records: str) -> None:
    """Log that a deletion cancels the handler. ``records`` is the result of `RoundReminder.describe_in_hand`."""
    text = "the consumer of %s is cancelled, because the key was deleted. A request that it has sent still arrives"
    _log.warning(text, records, extra={"event": "consumer.cancelled"})


def log_if_cut_by_move(records: str, key: Activation) -> None:
    """Log a handler that was cancelled because its key has moved."""
    if key.lease.end_cause is LeaseEvent.REASSIGNED and not key.lease.is_restarted:
        text = "the consumer of %s was cancelled as the key moved, and runs again at the next owner. "
        text += "If it needs more than %g s, raise budget= of own_keys. "
        text += "A consumer that waits for a call to its own service can be cancelled earlier"
        _log.warning(text, records, key.lease.options.budget, extra={"event": "key.overdue"})


def log_undecidable(records: str, key: Activation, name: str, call: OutgoingCall) -> None:
    """Log a call with ``once=True`` that holds up the queue ``name`` until an operator decides."""
    text = "%s waits: %s:%s of key %r cannot tell whether its call has taken effect. To make that call anew, "
    text += "so that it may count twice: swimring state restart %s --retry %s --anew"
    facts = records, call.ns, call.cmd, call.key, shell_words(*key.state_key), shell_words(name)
    _log.error(text, *facts, extra={"event": "once.uncertain"})


def report_old_answer(records: str, progress: Progress, call: OutgoingCall, later: BaseException) -> str:
    """Return the queue's error if a record may wait for ever, for another answer to ``call``. Log it once.

    Nothing else changes, since a rate limiter cannot be told from a debit that must count once.
    """
    is_expected = all(isinstance(leaf, Later) and leaf.same_answers for leaf in leaves_of(later))
    if is_expected or not progress.put_off:
        return ""
    report = "Later: each run gets the first answer of a call. Take once=True off a limiter; after a debit, raise "
    report += f"Later(after, same_answers=True). The call is {call.ns}:{call.cmd}"
    if not progress.has_old_answer:
        _log.warning("%s may wait for ever. %s", records, report, extra={"event": "once.ambiguous"})
    return report[:MAX_ERROR]
