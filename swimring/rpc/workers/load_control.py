"""The facts about overload that all connections of one node share.

Calls arrive over many connections, but overload is that of a handler. So each connection asks this one object before it
lets a call begin. It has the node's settings, and a `HandlerLoad` for each handler, which measures its calls.
`load_shedding` does the refusing.
"""

import logging
from collections.abc import Collection, Mapping
from typing import Final

from swimring._internal.log_throttle import LogThrottle
from swimring.identity import Key
from swimring.policies import HandlerLoad

MAX_HANDLERS: Final = 1024
"""Pairs of service and command whose load is measured. Callers choose the commands of a default handler."""
_WARN_EVERY: Final = 60.0

_log = logging.getLogger("swimring.rpc")


class LoadControl:
    """The settings and measurements by which one node refuses calls for load."""

    def __init__(self, *, me: str = "", is_on: bool = True) -> None:
        """Control the load of the node ``me``. Unless it ``is_on``, no overload is proven."""
        self.me: Final = me
        self.is_on: Final = is_on
        self.built_in: Collection[str] = ()
        """The services whose calls pass no admission queue and are never refused."""
        self.queue_for: Mapping[str, float] = {}
        """For some services, the seconds after which a call that still waits is refused."""
        self.overloaded: Final[dict[tuple[str, str], HandlerLoad]] = {}
        """The handlers with proven overload, by service and command."""
        self._loads: dict[tuple[str, str], HandlerLoad] = {}
        self._warnings = LogThrottle(_WARN_EVERY, max_subjects=MAX_HANDLERS)

    def load_of(self, ns: str, cmd: str) -> HandlerLoad:
        """Return the load of a handler. Without capacity in the table, its measurements are not stored."""
        load = self._loads.get((ns, cmd))
        if load is None:
            if len(self._loads) >= MAX_HANDLERS:
                self._loads = {name: each for name, each in self._loads.items() if each.in_flight}
            load = HandlerLoad()
            if len(self._loads) < MAX_HANDLERS:
                self._loads[ns, cmd] = load
        return load

    def exceeds_bound(self, ns: str, cmd: str, *, time: float, now: float) -> bool:
        """Return whether a call with ``time`` seconds left is refused, because too many wait inside of its handler."""
        for name in [name for name, load in self.overloaded.items() if now >= load.until]:
            del self.overloaded[name]
        load = self.overloaded.get((ns, cmd))
        return load is not None and load.refuses(time=time, now=now)

    def warn(self, ns: str, cmd: str, key: Key | None, peer: str, limit: str, *, now: float) -> None:
        """Log that calls are refused for load, at most once a minute for each service and limit."""
        if not self._warnings.admit(now, (ns, limit)):
            return
        if limit == "key":
            subject = f"key {key!r:.80}"
        elif limit == "handler":
            subject = f"handler {cmd!r:.80}"
        else:
            subject = f"caller {peer}"
        text = "service %r gets more calls than it answers in time, and refuses some: %s"
        _log.warning(text, ns, subject, extra={"event": "calls.refused", "peer": peer})
