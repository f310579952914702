"""The exceptions to the rule that each call and reminder takes effect once, on the newest state, and for good."""

from enum import Enum


class Allowance(Enum):
    """Each has a page in docs/reference, and the sentence that allows it. Add no exception without one."""

    UNANSWERED = (
        "guarantees.md",
        "If `checkpoint` was cancelled or raised an error, the next owner may or may not have that state.",
    )
    NO_CHECKPOINT = "guarantees.md", "**State without a checkpoint**, if its node crashes."
    BUDGET_EXCEEDED = "guarantees.md", "move to the next owner too, unless a handler of the key exceeds that budget"
    FAILS_IN_A_FAULT = "guarantees.md", "A running call finishes, or fails with `maybe_executed`"
    HANDLER_RUNS_AGAIN = (
        "guarantees.md",
        "It may run several times. Only its effect on the state of its key counts once.",
    )
    FOLLOWER_LAGS = (
        "guarantees.md",
        "It does not include calls of a handler with `confirmed=False`, or calls that follow the key.",
    )
    REMINDER_RUNS_AGAIN = "state.md", "A reminder runs at least once."
    INVALID_STATE = (
        "state.md",
        "Unless the handler then repairs the state, the next call gets the state of the last successful checkpoint.",
    )
    EXPIRY = "state.md", "a state is deleted an hour after the last call or checkpoint"
    USES_OWN_DELETED_STATE = (
        "state.md",
        "The handler can go on using `own.state` afterwards, but only `own.checkpoint()` gives the key a stored state",
    )
    SEES_DELETED_STATE = "state.md", "running handlers can read the old state until the deleting call ends"
    HOLDS_OLD_OBJECT = "state.md", "a state that another call has deleted is read-only"
    CHANGED_OLD_OBJECT = (
        "state.md",
        "If you change the deleted one, your call fails with `OwnershipLost`, or runs again if it has `once=True`",
    )
    FOLLOWER_WITHOUT_TURN = "state.md", "Otherwise another call's rollback can erase the write."
    REMINDER_OF_DELETED_KEY = (
        "state.md",
        "If a call deletes the key while a reminder runs, that reminder stores nothing more.",
    )
    REMINDER_DELETES_TOO_LATE = (
        "state.md",
        "The exception is a `once=True` reminder that goes on to delete its key: it is rolled back.",
    )
    EARLY_RECORDS = (
        "records.md",
        "can also see a `put` or `delete` of another handler a moment before that handler's checkpoint returns.",
    )
    NEWER_RECORDS = "records.md", "So the records may be newer than its `own.state`."
    CALL_AFTER_IMPORT = "repetitions.md", "An export has the answers of a key only if that key has receipts."
    LATE_CALL_IN_MEMORY = "repetitions.md", "**runs again**, and the log has `once.uncertain`"
    LATE_AMBIGUOUS_CALL = (
        "repetitions.md",
        "For a minute, such a call gets the answer of the earlier one. Later it runs again",
    )

    def __init__(self, page, sentence):
        self.page = page
        self.sentence = sentence


ALL = frozenset(Allowance)
