"""The fixed meaning and remedy of each of swimring's own errors.

The *cause* of an error is its code if that has advice here, else the nearest of its classes that has, and for an error
of the program `PROGRAM`. A node reports the cause in place of the error's text, which may quote users' data.
"""

from typing import Final

from swimring._internal.error_codes import ErrorCode, code_of, is_deadlock
from swimring.access import AccessRefused, is_access_refusal
from swimring.errors import SwimringError

from .advice import Advice

PROGRAM: Final = ""
CUT_STREAM: Final = "cut stream"
"""The cause if a planned move has ended a stream or channel that swimring does not open again."""
LONG_WAIT: Final = "long wait"
"""The cause if a deadline has ended a wait for a change, for records, for a lock or for a run."""

_MISMATCH: Final = Advice(
    "Calls do not fit their handlers",
    "the caller sends wrong arguments, or has another version of the handler's declaration",
    "correct the caller, or roll back the deploy that changed the contract",
)
_UNREACHABLE: Final = Advice(
    "Calls do not reach their nodes",
    "a node has ended, is cut off, or has left before the call was over",
    "look at the findings about members, and run `swimring doctor`; give long calls a greater `drain_within`",
)
_NO_OWNER: Final = Advice(
    "Calls find no owner",
    "their keys were moving, and no node took them in time",
    "check with `swimring members` that a node of the service takes keys, and that all nodes list the same members",
)
_STORAGE: Final = Advice(
    "States are unavailable",
    "the database fails or does not answer, or a member that has a copy is refused",
    "run `swimring doctor`, which shows the error of each node",
)
_UNREADABLE: Final = Advice(
    "Stored states do not load",
    "a stored value does not fit the type that this version of the program declares, or is damaged",
    "roll back, or deploy a default or an `upgrade` for the changed field; `swimring state check` lists the keys",
)
_MISUSE: Final = Advice(
    "Handlers break a rule of swimring",
    "a result, a state or an option does not fit its declaration or a limit, or an operation is not allowed there",
    "read `handler.failed` in the log, which names the rule, and correct the handler",
)
_NOT_A_MEMBER: Final = Advice(
    "Handlers use a node or client that is not connected",
    "it has left its cluster, or could not join one",
    "open a handler to see the line; check the addresses of that client, or end the work before the node leaves",
)

ADVICE_BY_CAUSE: Final[dict[str, Advice]] = {
    ErrorCode.ANSWER_FORGOTTEN: Advice(
        "Repeated calls come too late",
        "a call with `once=True` was repeated after its key had dropped the answer, so it may have taken effect",
        "read the state before you send the call again, and find what has delayed the caller",
    ),
    ErrorCode.DEADLOCK: Advice(
        "Keys wait for each other",
        "handlers that hold the turns of their keys call each other, and one call was refused to end the deadlock",
        "let keys call each other in one direction only, give readers `shared=True`, or make the call with `own.send`",
    ),
    ErrorCode.OWN_TURN: Advice(
        "Handlers call back to their own key",
        "the call would deadlock, because its caller holds the turn of that key",
        "use the state directly, give the called handler `shared=True`, or make the call with `own.send`",
    ),
    ErrorCode.LASTING_REFUSAL: Advice(
        "Nodes refuse each other",
        "the secret, certificate or access file of a node that the call needs does not fit",
        "run `swimring doctor`, and read `bytes.refused` and `access.refused` in the logs",
    ),
    ErrorCode.NEEDS_KEY: Advice(
        "Calls lack a key",
        "the handler uses the state of its key, and was called without one",
        "pass a key in the caller",
    ),
    ErrorCode.PLANNED_END: Advice(
        "Moving keys cut calls off",
        "a key has moved or closed, as in a deploy, under a call that swimring does not repeat",
        "give the handler `once=True`, or the keys a greater `budget`",
    ),
    ErrorCode.TOO_LARGE: Advice(
        "Keys exceed a limit of size",
        "the state, a record or the reminders of a key are too large, so the write is refused",
        "open a handler to see the keys; move what grows into records, or split the key",
    ),
    ErrorCode.UNREADABLE_STATE: _UNREADABLE,
    "AccessRefused": Advice(
        "The access file refuses calls",
        "the caller's identity has no right to the handler that it calls",
        "`access.refused` in the called node's log names both; grant the right and send SIGHUP, or stop the caller",
    ),
    "CircuitOpen": Advice(
        "Breakers refuse calls",
        "so many calls of a handler or node have failed that further ones are not tried",
        "mend the cause of those failures; the breaker then closes by itself",
    ),
    "ConfigError": _MISUSE,
    "ConnectionLost": _UNREACHABLE,
    "DeadlineExceeded": Advice(
        "Calls time out",
        "their deadline has passed before the answer, or an operator has restarted their key",
        "open a handler to see in which phase they waited, and at which line if the handler had begun",
    ),
    "Draining": _NO_OWNER,
    "Evicted": _NOT_A_MEMBER,
    "HandlerFailed": Advice(
        "Called handlers fail",
        "a handler that was called has raised an error that its service does not declare",
        "look at the finding about that handler, or at `handler.failed` in the log of its node",
    ),
    "InvalidRequest": _MISMATCH,
    "InvalidResult": Advice(
        "Callers cannot read results",
        "the handler has run, but its result does not fit the type that the caller expects",
        "roll back the deploy that changed the contract, or update the caller",
    ),
    "LocalProtocolError": _MISUSE,
    "NameConflict": _NOT_A_MEMBER,
    "NoSuchHandler": Advice(
        "Calls find no handler",
        "the caller names a service or command that the nodes do not have",
        "correct the name, or deploy the handler before its callers",
    ),
    "NoSuchKey": Advice(
        "Handlers call keys that do not exist",
        "the called key was never created, or has ended",
        "catch `NoSuchKey` in the calling handler, or create the key first",
    ),
    "NodeClosed": _NOT_A_MEMBER,
    "NodesLost": Advice(
        "Calls may end their nodes",
        "two nodes have died while they ran the same call",
        "read the end of their logs, and look for a lack of memory or a crash in that handler",
    ),
    "NotJoined": _NOT_A_MEMBER,
    "NotOwner": _NO_OWNER,
    "Overloaded": Advice(
        "Calls fail under load",
        "these calls, or calls that their handlers make, were refused before they ran",
        "see which limit refuses them in the table Under load",
    ),
    "OwnershipLost": Advice(
        "Calls lose their key",
        "a save has failed, or another node has taken the key, while the handler ran",
        "look at the findings about the database and the members; `once=True` makes such a call safe to repeat",
    ),
    "RemoteProtocolError": Advice(
        "Peers send malformed data",
        "a message or item cannot be decoded",
        "read `handler.failed` in the log, and check the program and the release of the sender",
    ),
    "ServiceDown": Advice(
        "Calls need a service that is down",
        "no node offered the service that was called",
        "start a node of that service",
    ),
    "StateMemoryFull": Advice(
        "New keys are refused",
        "the memory for states is full",
        "add nodes, raise `state_memory`, or give the keys a `forget_after`",
    ),
    "RetryDiverged": Advice(
        "Retries differ from their first attempt",
        "a reminder, a step or a handler has run again, and asks for other calls than those that have counted",
        "compute the arguments before the work begins, or put the call inside `retries_may_differ`",
    ),
    "StateUnavailable": _STORAGE,
    "StorageError": _STORAGE,
    "StoreError": Advice(
        "Files of a node cannot be used",
        "its disk is full or fails, or the node lacks a permission",
        "read `handler.failed` in the log, which names the file",
    ),
    "StreamLost": _UNREACHABLE,
    "StreamReset": Advice(
        "Streams are reset",
        "the other side has given up a stream before its end",
        "nothing, if callers may leave early; else look for an error in the caller",
    ),
    "TooManyStreams": Advice(
        "Too many streams are open",
        "a connection has as many streams as its limit allows",
        "close the streams that are not needed, or raise `--max-streams` (`limits.streams`) on the called node",
    ),
    "Unreachable": _UNREACHABLE,
    "UnreadableValues": _UNREADABLE,
}


def cause_of(error: BaseException, *, has_streams: bool = False) -> str:
    """Return the cause of an error that is no group."""
    # A caller raises a refusal as a plain `PermissionError`, from the error that has arrived.
    arrived = error.__cause__ if type(error) is PermissionError else None
    if isinstance(error, AccessRefused) or is_access_refusal(arrived or error):
        return AccessRefused.__name__
    code = ErrorCode.DEADLOCK if is_deadlock(error) else code_of(error)
    if code is ErrorCode.PLANNED_END and has_streams:
        return CUT_STREAM
    if code is not None and code in ADVICE_BY_CAUSE:
        return code.value
    own_classes = (base.__name__ for base in type(error).__mro__ if base.__module__ == SwimringError.__module__)
    return next((name for name in own_classes if name in ADVICE_BY_CAUSE), PROGRAM)
