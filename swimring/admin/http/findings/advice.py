"""The title, the meaning and the remedy of each check, and the functions that make a finding with them."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from swimring.admin.inspection.doctor_checks import UNCONNECTED, Finding
from swimring.observe.handler_stats import OTHER

TITLES: Final = {
    "files": "Nodes have run out of file descriptors",
    "storage": "The database needs attention",
    "losses": "Writes were lost",
    "unindexed": "Searches miss states",
    "schema": "The database has two sets of tables",
    "dead": "Members are dead",
    "members": "Members are missing",
    "unoffered": "Services have no node",
    "unconnected": "Members take no connections",
    "strangers": "Nodes or clients are refused",
    "silent": "Members do not answer",
    "flapping": "Members fail and return repeatedly",
    "rings": "Nodes disagree on the owners of keys",
    "reach": "Links between members are broken",
    "health": "Health checks fail",
    "access": "An access file cannot be used",
    "expiry": "Certificates expire",
    "clock": "Clocks differ",
    "blocked": "Handlers block the event loop",
    "lag": "Event loops lag",
    "streams": "Connections have no free streams",
    "commit": "Commits are slow",
    "load": "Keys are slow to load",
    "wait": "Calls wait long for their key",
    "old": "Calls do not end",
    "unanswered": "Web requests get no answer",
    "memory": "The memory for states is nearly full",
    "spare": "The states would not fit with one node less",
    "deleted": "Marks of deleted keys pile up",
    "handoff": "States are slow to move",
    "drain": "Nodes have too many keys for a drain",
    "zones": "Writes are in one zone only",
    "sent": "Sent calls do not arrive",
    "overload": "Calls are refused for overload",
    "faults": "Handlers fail",
    "unserved": "Calls fail at their callers",
    "web": "Web requests fail",
    "abandoned": "Callers give up",
    "unclear": "Handlers raise undeclared errors",
    "cut": "Planned moves have ended streams",
    "polls": "Long waits end at their deadline",
    "stuck": "Workflow runs are stuck",
    "failed": "Workflow runs have failed",
    "retrying": "Steps of workflows fail, and are tried again",
    "queues": "Records wait for their consumers",
    "unconsumed": "Records have no consumer",
    "reminders": "Reminders fail",
    "background": "Background work has failed",
    "tasks": "Tasks crash",
    "parked": "Reminders are parked",
    "late": "Reminders run late",
    "paused": "Background work is paused",
    "unchecked": "Stored work was not checked",
    "uneven": "The load is uneven",
    "grants": "Database roles have rights to the states",
    "readers": "Database roles can read the states",
}
"""The heading of each check, in the order of the page."""

_ADVICE: Final = {
    "dead": (
        "a process has crashed or is cut off; its keys move to the other nodes of their service, if there are any",
        "read the end of its log, and start it again; if it will not return, use `swimring evict`",
    ),
    "silent": (
        "a process is blocked, overloaded or cut off, and calls for its keys wait",
        "look for `loop.blocked` in its log, and run `swimring doctor`",
    ),
    "health": (
        "the member has withdrawn the service; its keys move to the other nodes of that service, if there are any",
        "read `service.withdrawn` in its log, and repair what the check tests",
    ),
    "blocked": (
        "a line computes or waits without `await`, and all other calls of its node wait for it",
        "await instead, or move that line to a thread with `trio.to_thread.run_sync`",
    ),
    "lag": (
        "the node is overloaded, or a handler computes or blocks; all its calls are late",
        "move the line that `loop.blocked` names in its log to a thread, or add nodes",
    ),
    "memory": (
        "a full node refuses new keys",
        "add nodes, raise `state_memory`, or give the keys a `forget_after`",
    ),
    "commit": (
        "the database, or a replica of a key in memory, is slow to confirm writes",
        "check the database's disk, locks and distance, or the lag of the replicas",
    ),
    "load": (
        "the database, the key's last owner or its `initial` is slow to give the state, or its resource to open",
        "check the database, `initial` and the key's resources; after a node has died, this passes by itself",
    ),
    "wait": (
        "a key runs one call at a time, so a busy key or a slow call delays the rest; `at_once` does the same",
        "see who holds the key's turn; shorten that handler, give readers `shared=True`, or split the key",
    ),
    "overload": (
        "more calls arrive than the handler, its key or its node can take",
        "see which limit refuses them in the table Under load; shorten the handler, raise that limit, or add nodes",
    ),
    "faults": (
        "their callers get errors that no service has declared, or no answer in time",
        "open a handler to see the keys and source lines of its faults",
    ),
    "unserved": (
        "no node of the service has answered them, or the caller cannot read the result",
        "check that the service runs, and that its contract fits that of the caller",
    ),
    "unclear": (
        "either the handler has a bug, or its callers send wrong input",
        "open a handler to see the source lines; if the error is intended, add it to `errors=` of the service",
    ),
    "cut": (
        "a key has moved or a node has left, as in a deploy, and the callers of its streams and channels got an error",
        "nothing, if they connect again, as the visitors of a room do; else read streams with `follow`",
    ),
    "polls": (
        "the calls have waited for a change, a record, a lock or a run, and their callers' time ran out first",
        "nothing, if these are long polls; else find the holder of the lock, or what delays the change or the run",
    ),
    "streams": (
        "new channels, subscriptions and locks of all services wait on that connection, or are refused",
        "raise `--max-streams` on the peer, or let the guests of that handler share one stream for each node",
    ),
    "stuck": (
        "they wait for an operator",
        "open a run to see its problem; mend that, then use `swimring workflows retry`",
    ),
    "failed": (
        "the workflow has raised an error that its service does not declare",
        "open a run to see its error; deploy a fix, then use `swimring workflows retry`",
    ),
    "retrying": (
        "what the step calls is down or has a bug; after its last try the run is stuck",
        "open a run to see the error of its last try",
    ),
    "background": (
        "their work is not done; a job, or a reminder that has set itself anew, runs again at its next time, "
        "and the resource of a key at its next call",
        "open one to see the keys and source lines of its faults",
    ),
    "late": (
        "more reminders are due than `reminders_at_once` lets run, or those that run hang",
        "see where they wait with `swimring calls`",
    ),
    "unoffered": (
        "each call for these services fails",
        "start or uncordon a node that offers the service; if it is retired, stop its callers and evict its dead nodes",
    ),
    "unconnected": UNCONNECTED,
    "flapping": (
        "a member restarts, stalls or loses packets, and its keys move each time that it is declared dead",
        "check its log and its lag, and then the network between it and the others",
    ),
    "rings": (
        "their rings have differed for longer than gossip takes, so a key may have two owners",
        "compare `swimring members` of these nodes, and run `swimring doctor`",
    ),
    "old": (
        "what they wait for does not answer, unless they are long by design",
        "open a handler to see where its calls wait; repair what they wait for, and give that wait a deadline",
    ),
    "unanswered": (
        "a route waits for something other than a call, and that does not answer, unless the wait is long by design",
        "repair what the route waits for, and give that wait a deadline",
    ),
    "abandoned": (
        "the answers take longer than the callers or their proxy wait, unless these are long polls",
        "open a handler to see where its calls wait; for a route, check what it calls, and the time-out of the proxy",
    ),
    "spare": (
        "during the next deploy, writes will fail or keys be lost",
        "add a node, or start each new node before you stop an old one",
    ),
    "deleted": (
        "the marks stay while a dead member may return with older states, or while keys wait to move to a full node",
        "start the dead members that `swimring top` names, or wait an hour; without any, raise `state_memory`",
    ),
    "handoff": (
        "keys lack some of their copies; that is normal while the number falls",
        "if it does not fall, read `handoff.late` and `handoff.failed` in the log, and stop no further node",
    ),
    "drain": (
        "the next deploy may lose keys in memory",
        "raise `hand_over_within` and the grace period to the values that `handoff.too_many` gives in the log",
    ),
    "web": (
        "a route has raised an error or sent that status, or a call that it makes has failed",
        "see the findings about calls, if any; else read `asgi.request_failed`, or the web server's error, in the log",
    ),
    "tasks": (
        "a task in the background has raised an error, and its work waits until it is started again",
        "read the traceback in the log of that node, as under `duty.crashed`",
    ),
    "uneven": (
        "a key runs on one node, so a few busy keys can overload that node while the others idle",
        "find them with `swimring top --keys`, and split them",
    ),
}
"""The meaning and the remedy of each check that ``doctor`` lacks."""


class Advice(NamedTuple):
    """The fixed texts of a finding."""

    title: str
    means: str
    do: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkedFinding(Finding):
    """A finding that only the dashboard has."""

    title: str
    link: Mapping[str, str]
    """The view that explains it, and the parameters of that view; empty without one."""


def finding(
    check: str, verdict: str, subject: str, found: str, advice: Advice | None = None, /, **link: str
) -> Finding:
    """Return a finding, by default with the advice of its check."""
    title, means, do = advice or Advice(TITLES[check], *_ADVICE[check])
    return LinkedFinding(
        check=check, verdict=verdict, subject=subject, found=found, title=title, means=means, do=do, link=link
    )


def about_node(check: str, verdict: str, name: str, found: str) -> Finding:
    """Return a finding that leads to the view of a node."""
    return finding(check, verdict, name, found, view="node", name=name)


def about_handler(check: str, verdict: str, ns: str, cmd: str, found: str, advice: Advice | None = None) -> Finding:
    """Return a finding that leads to the view of a handler."""
    if ns == cmd == OTHER:
        return finding(check, verdict, "unlisted commands", found, advice)
    return finding(check, verdict, f"{ns} {cmd}", found, advice, view="handler", service=ns, handler=cmd)
