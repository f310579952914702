"""Refuses a call that has already blocked the event loops of other nodes.

A handler that computes without end for one input stops its whole node. The caller would repeat the call on the next
node, and so stop one after the other. But a blocked node reports that call to all members, and they refuse it here.
`swimring.swim.stall_reports` has the rule for how many reports that takes.
"""

import logging
from typing import Final

import trio

from swimring.errors import Overloaded
from swimring.node.failure_log import SiteLimit
from swimring.placement import Rebalancer
from swimring.rpc import IncomingCall
from swimring.service import REMINDER_COMMAND
from swimring.swim import StallReports

_RETRY_AFTER: Final = 1.0
_NAMED_NODES: Final = 5

_log = logging.getLogger("swimring.node")


class StallCheck:
    """A stage of the request pipeline, which is there only while a member reports a stall."""

    def __init__(self, reports: StallReports, rings: Rebalancer, *, me: str) -> None:
        self.reports: Final = reports
        self._rings = rings
        self._me = me
        self._log_limit = SiteLimit()

    def admit(self, call: IncomingCall) -> None:
        """Check that ``call`` may begin.

        Raises:
            Overloaded: the same call blocks other nodes.
        """
        now = trio.current_time()
        serving = len(self._rings.ring(call.ns))
        blocked = self.reports.blocked_by(call.ns, call.cmd, call.key, serving=serving, now=now)
        if not blocked or call.cmd.startswith(REMINDER_COMMAND):  # a deadly reminder is parked instead
            return
        names = ", ".join(blocked[:_NAMED_NODES])
        reason = f"{call.ns}:{call.cmd} is refused while it blocks {len(blocked)} nodes, whose logs name the line"
        if self._log_limit.admit(call.ns, now=now) is not None:
            _log.error("%s: %s", reason, names, extra={"event": "call.deadly", "peer": blocked[0]})
        # The cause may pass, as a slow database does. Callers repeat this error until their deadline.
        raise Overloaded(reason, key=call.key, owner=self._me, retry_after=_RETRY_AFTER)
