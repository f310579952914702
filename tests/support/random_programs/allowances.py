"""The exceptions to the rule that each call and reminder takes effect once, on the newest state, and for good."""

from enum import Enum


class Allowance(Enum):
    """Each has a page in docs/reference, and the rule there that allows it. Add no exception without one."""

    UNANSWERED = (
        "guarantees.md",
        "If `checkpoint` was cancelled or raised an error, the next owner may or may not have that state.",
    )
    FAILS_IN_A_FAULT = "guarantees.md", "A running call finishes, or fails with `maybe_executed`"
    HANDLER_RUNS_AGAIN = (
        "guarantees.md",
        "It may run several times. Only its changes to the key's state are applied once.",
    )
    FOLLOWER_LAGS = (
        "guarantees.md",
        "That includes calls that only read or that raise. "
        "It excludes streams that follow a key, and handlers with `confirmed=False`.",
    )
    REMINDER_RUNS_AGAIN = "reminders.md", "A reminder runs at least once"
    FULL_MEMORY = "state.md", "a checkpoint that grows a state raises `Overloaded`; no stored state is dropped"
    EXPIRY = "state.md", "a state is deleted an hour after the last call or checkpoint"
    USES_OWN_DELETED_STATE = (
        "state.md",
        "After deleting its key, a handler can still read `own.state` until its turn ends. "
        "To create the key again, assign a new state",
    )
    OLDER_THAN_A_DELETION = "state.md", "raises `OwnershipLost` once the key has been deleted"
    EARLY_RECORDS = (
        "records.md",
        "can also see another handler's `put` or `delete` just before that handler's `checkpoint()` returns.",
    )
    NEWER_RECORDS = "records.md", "These records may be newer than its `own.state`, which is an earlier copy."
    CALL_AFTER_IMPORT = (
        "repetitions.md",
        "Other keys cannot recognise a retry after an import.",
    )
    LATE_CALL_IN_MEMORY = "repetitions.md", "**runs again**, and logs `once.uncertain`"
    LATE_AMBIGUOUS_CALL = (
        "repetitions.md",
        "An identical call within a minute gets the earlier answer, and a later one *may* run again",
    )

    def __init__(self, page, rule):
        self.page = page
        self.rule = rule


ALL = frozenset(Allowance)
