"""The last events of calls with a key, and the calls without an answer, for the report of a failed test.

The events come from the hooks of an `Instrument`, and not from tracing spans. A traced call takes other paths through a
node, so turning tracing on could change the run of a seed.
"""

import contextlib
import json
import math
import os
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swimring.builtin import NAMESPACE
from swimring.errors import DeadlineExceeded
from swimring.identity import Key
from swimring.instrument import Instrument
from swimring.net import SystemHost
lazy from swimring.rpc.incoming.task_inspection import RunningCall

MAX_LOGGED: Final = 50_000
"""The most events in a log."""


@dataclass(slots=True, eq=False)
class Origin:
    """The part of a load that has made a call.

    A load (`Cluster.load`) runs an action of the test many times, numbers these runs, and may check the effect of each
    afterwards. ``is_check`` distinguishes that check from the action itself.
    """

    load: object
    number: int
    is_check: bool
    has_ended: bool = False
    """Whether the action or check is over. Tasks that it started may live on, and their calls are not its own."""


_origin: Final[ContextVar[Origin | None]] = ContextVar("swimring_origin", default=None)


@contextlib.contextmanager
def made_by(load: object, number: int, *, is_check: bool = False) -> Iterator[None]:
    """Attribute the calls within the block to the call ``number`` of ``load``."""
    origin = Origin(load, number, is_check)
    before = _origin.get()
    _origin.set(origin)
    try:
        yield
    finally:
        origin.has_ended = True
        _origin.set(before)


class CallEvent(NamedTuple):
    """A call has ended or is repeated at its caller, or a node has handled it."""

    at: float
    node: str
    verb: str
    """One of called, repeats and handled."""
    command: str
    key: str
    """The `repr` of the key."""
    outcome: str
    origin: Origin | None = None


class Timeout(NamedTuple):
    """A call that ``node`` has made, with or without a key, has passed its deadline."""

    at: float
    node: str
    ns: str
    cmd: str
    key: Key | None


class CallRecorder(Instrument):
    """Passes the fields of each `CallEvent` of one node, from ``node`` to ``outcome``, to a function."""

    # This instrument needs no durations, so the node need not measure any.
    timed = False

    def __init__(
        self,
        node: str,
        note: Callable[[str, str, str, str, str], object],
        note_timeout: Callable[[str, str, str, Key | None], object] | None = None,
    ) -> None:
        """Record the calls of the node with this name. ``note_timeout`` gets the fields of a `Timeout` likewise."""
        self._node = node
        self._note = note
        self._note_timeout = note_timeout

    def call_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:  # noqa: ARG002
        """Record the end of a call."""
        self._record("called", ns, cmd, key, outcome)
        if outcome == DeadlineExceeded.__name__ and ns != NAMESPACE and self._note_timeout is not None:
            self._note_timeout(self._node, ns, cmd, key)

    def call_retried(self, ns: str, cmd: str, key: Key | None, reason: str) -> None:
        """Record a further attempt."""
        self._record("repeats", ns, cmd, key, reason)

    def handler_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:  # noqa: ARG002
        """Record the end of a handler."""
        self._record("handled", ns, cmd, key, outcome)

    def _record(self, verb: str, ns: str, cmd: str, key: Key | None, outcome: str) -> None:
        # `ns` is the service of the call. `NAMESPACE` is that of swimring's own built-in handlers.
        if key is not None and ns != NAMESPACE:
            self._note(self._node, verb, f"{ns} {cmd}", repr(key), outcome)


class CallLog:
    """The last 50,000 events of one cluster, oldest first."""

    def __init__(self, *, began: float = 0.0) -> None:
        """Begin an empty log whose time zero is ``began`` on Trio's clock."""
        self.began = began
        self.events: deque[CallEvent] = deque(maxlen=MAX_LOGGED)
        self.timeouts: deque[Timeout] = deque(maxlen=MAX_LOGGED)
        self.failed_at = math.inf
        self.open_calls: dict[str, list[RunningCall]] = {}
        """The calls that ran on each simulated node when the test failed."""
        self.on_answer: Callable[[str, str], None] | None = None
        """Is called with the node and the command when a handler has ended."""
        self.is_closed = False
        """Set when the test has ended: the calls that its end cancels explain nothing."""

    def note(self, node: str, verb: str, command: str, key: str, outcome: str) -> None:
        """Add an event that happens now, in this process."""
        if not self.is_closed:
            if self.on_answer is not None and verb == "handled":
                self.on_answer(node, command)
            origin = _origin.get()
            # Only the events at the caller belong to a load, and only while its action runs.
            if origin is not None and (origin.has_ended or verb == "handled"):
                origin = None
            self.events.append(CallEvent(trio.current_time() - self.began, node, verb, command, key, outcome, origin))

    def note_timeout(self, node: str, ns: str, cmd: str, key: Key | None) -> None:
        """Add a time-out that happens now."""
        if not self.is_closed:
            self.timeouts.append(Timeout(trio.current_time() - self.began, node, ns, cmd, key))

    def note_failure(self, open_calls: dict[str, list[RunningCall]]) -> None:
        """Record that the test fails now, while the nodes with these names run these calls."""
        self.failed_at = trio.current_time() - self.began
        self.open_calls = open_calls

    def read_files(self, folder: Path) -> None:
        """Add the events that processes have written into ``folder`` by a `CallFiles`."""
        for path in folder.glob("*.calls"):
            # A full disk may have cut the last line.
            written = [CallEvent(*json.loads(line)) for line in path.read_bytes().split(b"\n")[:-1]]
            self.events = deque(sorted([*self.events, *written], key=lambda event: event.at), maxlen=MAX_LOGGED)


class CallFiles:
    """The log of one process. It writes each event at once, so that SIGKILL loses none.

    It alternates between two files, and starts the other one afresh after 50,000 events. So the last 50,000 are always
    there, and never more than twice as many.
    """

    def __init__(self, prefix: str, zero: float) -> None:
        """Write to files that begin with ``prefix``. Times count from the `Host.boot_time` ``zero``."""
        self._prefix = prefix
        self._zero = zero
        self._host = SystemHost()
        self._file = -1
        self._count = 0

    def note(self, *fields: str) -> None:
        """Add an event that happens now."""
        turn, written = divmod(self._count, MAX_LOGGED)
        if not written:
            if turn:
                os.close(self._file)
            self._file = os.open(f"{self._prefix}.{turn % 2}.calls", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        self._count += 1
        os.write(self._file, f"{json.dumps([self._host.boot_time() - self._zero, *fields])}\n".encode())
