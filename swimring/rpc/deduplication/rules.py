"""Decides how work that may run again sends its calls with ``once=True``. Nothing here waits, logs or changes objects.

A durable key keeps an answer for days, as a *receipt*. A key in memory may forget it after a minute:

    reminder              wallet
    attempt 1   debit ->  100 cents are gone; the bank is down, and the attempt fails
                          a minute later, another write makes the wallet forget the answer
    attempt 7   debit ->  the wallet cannot tell, and would refuse for ever

So an attempt that fails stores a `Note` about each call. The notes are *complete* if every earlier attempt has stored
all of them: one that crashed has not, and may have made any call with any outcome. `RULES` says what the next attempt
does with a call, by its note.

An attempt is *replaced* if another node may own its key and have begun a later attempt. The notes say nothing about
that one. Three rules come before the table:

    `age_to_send`          a replaced attempt sends even a first call with the age
    `plan_after_refusal`   a refusal is final if the attempt is replaced, or if one of its own sendings may have run
    `plan_call`            a poll (a call that has changed nothing) that is too old for any receipt has no age

Some calls never get here, because `AttemptCalls.request` derives no id for them: those with ``repeated_as``, and those
of an attempt that has made too many calls, or that saves its progress and has run for over a minute. A handler has no
notes, and its rule is `plan_after_error`.
"""

from dataclasses import replace
from enum import Enum, auto
from typing import Final, NamedTuple

from swimring._internal.call_id import CallId, is_of_attempt
from swimring._internal.error_codes import is_deadlock
from swimring.calls import is_forgotten
from swimring.codec import encode
from swimring.errors import CallError, HandlerFailed
from swimring.state import KEPT_FOR, RECEIPTS_LAST, Note, Outcome

OLDEST_AGE: Final = RECEIPTS_LAST - KEPT_FOR
"""The greatest age that the owner surely does not refuse as too old.

It is a minute less than receipts last. Each handler in a chain of calls adds 15 s to the age of its own calls, for
their time in transit, so that minute lasts for four nested handlers. At this age, a call that is nested deeper is
refused as too old, and does not run.
"""

# ------------------------------------------------------------------------------------ the calls of a step or a reminder


class Work(Enum):
    """The kind of work that an attempt runs."""

    STEP = auto()
    """Each attempt means the same calls."""
    REMINDER = auto()
    """As a step, but it may poll: a call that has changed nothing is made again, for a newer answer."""
    RESUMED_JOB = auto()
    """A reminder of which an earlier attempt has changed the state. An equal call may be for the next piece of work."""


class Plan(Enum):
    """How a call is made."""

    FIRST = auto()
    """Send it without an age: no earlier attempt can have had an effect by it."""
    REPEAT = auto()
    """Send it with the age."""
    RETRY = auto()
    """Send it with the age, but at most `OLDEST_AGE`, or a call that fails for a week would be refused for ever.

    It has surely had no effect itself, and needs an age only for the calls of its handler.
    """
    REPLAY = auto()
    """Do not send it: its note has the answer."""
    AMBIGUOUS = auto()
    """Send it as `FIRST`, and report it: the program may mean a new call, or the earlier one.

    It has the earlier id, so the owner takes it for a repetition while its table has that answer, about a minute.
    """


class IfForgotten(Enum):
    """What follows if the owner refuses a call because it cannot tell whether that has run.

    Only a call with an age is refused. After `Plan.FIRST` and `Plan.AMBIGUOUS`, this therefore matters only in a race:
    the attempt seemed replaced when it sent the call, and has since found that it is not.
    """

    FAIL = auto()
    """The work gets the refusal."""
    RESEND = auto()
    """Send it with the age 0, and log nothing. `RULES` says at each use why that is allowed."""
    GUESS = auto()
    """Send it with the age 0, and log it: an attempt without notes may have made it, but probably has not."""


class Rule(NamedTuple):
    """A row of `RULES`: the plan for each `Work`, and what follows a refusal."""

    step: Plan
    reminder: Plan
    resumed_job: Plan
    if_forgotten: IfForgotten


# fmt: off
RULES: Final[dict[tuple[Outcome | None, bool], Rule]] = {
    # its note          complete     step         reminder        resumed job     if forgotten
    # No attempt has made the call, unless one without notes has. So RESEND, which only the race reaches, is safe.
    (None,              True):  Rule(Plan.FIRST,  Plan.FIRST,     Plan.FIRST,     IfForgotten.RESEND),
    (None,              False): Rule(Plan.REPEAT, Plan.REPEAT,    Plan.AMBIGUOUS, IfForgotten.GUESS),
    # It was sent, and may well have counted. Only the owner can tell, so nothing is guessed.
    (Outcome.IN_DOUBT,  True):  Rule(Plan.REPEAT, Plan.REPEAT,    Plan.AMBIGUOUS, IfForgotten.FAIL),
    (Outcome.IN_DOUBT,  False): Rule(Plan.REPEAT, Plan.REPEAT,    Plan.AMBIGUOUS, IfForgotten.FAIL),
    # It has not counted, unless in a later attempt without notes. A resumed job disregards that, and reports nothing.
    # RESEND is safe for the called key, which was rolled back. The calls of its handler get an age too, and so find
    # their receipts. But that age is too low for keys in memory, where they count again if they are forgotten.
    (Outcome.FAILED,    True):  Rule(Plan.RETRY,  Plan.RETRY,     Plan.FIRST,     IfForgotten.RESEND),
    (Outcome.FAILED,    False): Rule(Plan.REPEAT, Plan.REPEAT,    Plan.FIRST,     IfForgotten.GUESS),
    # It has counted. Only a resumed job sends it: with the noted answer, its next piece of work would be skipped.
    # Only the race reaches RESEND and GUESS here. The job has already reported the call, and meant to send no age.
    (Outcome.ANSWERED,  True):  Rule(Plan.REPLAY, Plan.REPLAY,    Plan.AMBIGUOUS, IfForgotten.RESEND),
    (Outcome.ANSWERED,  False): Rule(Plan.REPLAY, Plan.REPLAY,    Plan.AMBIGUOUS, IfForgotten.GUESS),
    # It was a poll, which needs a newer answer. A step stores no such note: see `note_after_reply`.
    # RESEND is safe, since the noted call has had no effect at all.
    (Outcome.UNCHANGED, True):  Rule(Plan.REPEAT, Plan.AMBIGUOUS, Plan.AMBIGUOUS, IfForgotten.RESEND),
    # An attempt without notes may have polled again, and had an effect. The age finds the receipt of that call.
    (Outcome.UNCHANGED, False): Rule(Plan.REPEAT, Plan.REPEAT,    Plan.AMBIGUOUS, IfForgotten.GUESS),
}
# fmt: on


def plan_call(work: Work, noted: Outcome | None, *, are_complete: bool, age: float) -> Plan:
    """Return how to make a call whose note says ``noted``, ``age`` seconds after the first attempt began."""
    rule = RULES[noted, are_complete]
    match work:
        case Work.STEP:
            return rule.step
        case Work.RESUMED_JOB:
            return rule.resumed_job
        case Work.REMINDER:
            if noted is Outcome.UNCHANGED and age >= OLDEST_AGE:  # with this age, the poll would be refused for ever
                return Plan.AMBIGUOUS
            return rule.reminder


def age_to_send(plan: Plan, age: float, *, is_replaced: bool) -> float | None:
    """Return the age for one delivery, ``age`` seconds after the first attempt began."""
    if plan is Plan.RETRY:
        return min(age, OLDEST_AGE)
    if plan is Plan.REPEAT or is_replaced:
        return age
    return None


def plan_after_refusal(
    noted: Outcome | None, *, are_complete: bool, may_have_run: bool, is_replaced: bool, is_sent_call: bool = False
) -> IfForgotten:
    """Return what follows if the owner refuses a call because it cannot tell whether that has run.

    ``may_have_run`` says that this attempt itself has already sent the call with an unknown result, as in a timeout.
    """
    if may_have_run or is_replaced:
        return IfForgotten.FAIL
    plan = RULES[noted, are_complete].if_forgotten
    if plan is IfForgotten.GUESS and is_sent_call:  # a refusal stops no work here: the call leaves its line
        return IfForgotten.FAIL
    return plan


# How the note of a call changes. It is IN_DOUBT while the call is sent, and stays so if the attempt ends meanwhile.
#
#     the call ends with                                                the note becomes
#     a value, and a reminder's call has left its key unchanged         UNCHANGED
#     any other value                                                   ANSWERED, with that value
#     an error that the owner has stored as the answer to this id       FAILED, and the next attempt uses a new id
#     a rollback of its handler, and no other sending may have run      FAILED
#     an error or a cancellation, and the handler has surely not run    what it was before, or none
#     any other error                                                   IN_DOUBT
#
# The ``generation`` of a note is a part of the id, so raising it gives the call a new one.


def note_after_reply(work: Work, in_doubt: Note, value: object, *, is_unchanged: bool) -> Note:
    """Return the note for a call that has returned ``value``. It had the note ``in_doubt`` while it was sent."""
    may_poll = work is not Work.STEP
    if is_unchanged and may_poll:
        return replace(in_doubt, outcome=Outcome.UNCHANGED)
    return replace(in_doubt, outcome=Outcome.ANSWERED, answer=encode(value))


def note_after_error(earlier: Note | None, in_doubt: Note, error: CallError, *, may_have_run: bool) -> Note | None:
    """Return the note for a call that has raised ``error``. It had the note ``earlier`` before it was sent."""
    if isinstance(error, HandlerFailed) and error.is_stored:  # this id would get that error for ever
        return replace(in_doubt, outcome=Outcome.FAILED, generation=in_doubt.generation + 1)
    was_rolled_back = isinstance(error, HandlerFailed) or (error.maybe_executed and is_deadlock(error))
    if was_rolled_back and not may_have_run:  # it has found no answer, so no earlier attempt had an effect either
        return replace(in_doubt, outcome=Outcome.FAILED)
    if not error.maybe_executed:  # nothing has happened
        return earlier
    return in_doubt


# ----------------------------------------------------------------------------------------------- the calls of a handler


class AfterError(Enum):
    """What a handler does with the error of a call of its own. It has no notes, so it passes on the age that it got."""

    FAIL = auto()
    """The handler gets the error."""
    NEXT_GENERATION = auto()
    """Send the call under a new id, since the owner would answer the present one with its stored error for ever."""
    GUESS = auto()
    """Send it once more, with the age 0, and log that it may count twice."""


def plan_after_error(outer: CallId, error: CallError, *, may_have_run: bool) -> AfterError:
    """Return what the handler of the call ``outer`` does when a call of its own raises ``error``.

    ``may_have_run`` says that this run has already sent that call with an unknown result.
    """
    # A reminder or a step makes the outer call again after an error. So does a workflow, which raises the generation.
    # Otherwise this run only repeats one whose reply was lost, and has to see the same error.
    is_tried_after_errors = is_of_attempt(outer) or outer.generation > 0
    is_from_earlier_run = isinstance(error, HandlerFailed) and error.is_repeated
    if is_from_earlier_run and is_tried_after_errors:
        return AfterError.NEXT_GENERATION
    # The owner cannot tell whether the call has run. A step or a reminder would get that refusal in every attempt. Its
    # notes do not reach this handler, so the handler guesses even if they are complete.
    if is_forgotten(error) and is_of_attempt(outer) and not may_have_run:
        return AfterError.GUESS
    return AfterError.FAIL
