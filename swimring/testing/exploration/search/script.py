"""The record of one run: the calls of the test, those between services, and the points that were passed.

The record of the run without faults is the *script*. It says where faults can begin, and it has each call of the test
before a trial, a run with a fault, reaches that call. If the test calls `pay` twice, its script has, among others:

    Step      the first call of `pay`, with its answer; and the second
    point     "at pay+2": the name of a spot at which a fault can begin, here an ``await`` in the handler
    Passage   the first time that this point is passed, during step 1; and the second time, during step 2
    Site      the source lines of that ``await``
    Action    what happens there, such as `Action.SLEEP`
"""

import math
from collections import Counter, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import takewhile
from typing import Final

lazy from swimring.calls import OutgoingCall
lazy from swimring.testing.world.runtime.fault_points import Lines

from .answers import COMMON_VALUES, CallResult, leaves
lazy from .faults import PointFault

NO_ANSWER: Final = "no answer"
_LOOKS_AHEAD: Final = 3
_MOST_REQUESTS: Final = 8
_SLOWEST_OVERLAP: Final = 15.0
"""The most seconds for which a race holds a step back, so that work in the background can run."""


class Action(StrEnum):
    """What the program does at a point."""

    SLEEP = "sleep"
    """The user's code awaits a sleep. In a test, that mostly stands for the latency of a test double."""
    SOCKET = "socket"
    """It awaits a socket."""
    AWAITED_CALL = "awaited call"
    """It awaits a call. That call has the points `CALL` and `REPLY` besides."""
    AWAIT = "await"
    """It awaits anything else."""
    TURN = "turn"
    """It is about to ask for the turn of its key, by ``own.turn()``."""
    FINISH = "finish"
    """A consumer is about to do so, by ``finish()``."""
    START = "start"
    """The handler of a consumer or of a shared reminder is about to begin."""
    EXIT = "exit"
    """A task that has waited leaves the user's code."""
    SAVE = "save"
    """The state of a key is about to go to the database."""
    COMMIT = "commit"
    """The database has saved it."""
    ANSWER = "answer"
    """A handler with a key has ended."""
    CALL = "call"
    """A caller sends a request."""
    REPLY = "reply"
    """It gets the reply."""
    CAST = "cast"
    """It sends a message that has no reply."""
    OPENING = "opening"
    """It sends the request for a stream."""
    STREAM = "stream"
    """It reads the items of that stream."""
    OPEN_STREAM = "open stream"
    """It holds a stream open, while the test is about to make a call."""
    CLOCK = "clock"
    """The user's code reads the wall clock shortly after another read, so that the two times could be reversed."""
    STAMP = "stamp"
    """The same, if both reads are for one key, which could have moved to another machine in between."""


AWAITS: Final = frozenset({Action.SLEEP, Action.SOCKET, Action.AWAITED_CALL, Action.AWAIT})


class Caller(StrEnum):
    """Whose code makes a call, or waits."""

    TEST = "test"
    SERVICE = "service"
    SWIMRING = "swimring"


class Waiting(StrEnum):
    """What the test waits for while the program passes a point."""

    FOR_STEP = "step"
    FOR_BACKGROUND = "background"
    """It sleeps or reads a stream, so the program works in the background."""
    FOR_OTHER = "other"
    """It waits for something that a trial can neither repeat nor hold, such as an HTTP request."""


@dataclass(slots=True, kw_only=True, eq=False)
class Step:
    """One call of the test."""

    id: Hashable
    """Its service, handler, key and occurrence. Unlike `number`, it stays if a loop polls more often in a trial."""
    number: int
    """Its place in the script, from 1 on. A stream shares the number of the call before it."""
    call: "(OutgoingCall)"  # noqa: UP037 - or the class loads it
    method: str
    """How it is sent: "request", "request_once" (for ``once=True``), "cast", or "open" for a stream."""
    label: str
    """Its name in a report."""
    is_sequential: bool
    """Whether the main task of the test makes it, and it sends no stream. Only then can a run send it early."""
    sleeps_before: int
    """How often the test has slept so far."""
    streams_before: int
    """How many streams the test has opened so far."""
    commits: bool = False
    """Whether the database saves a key while the test waits for it."""
    may_follow: bool = False
    """Whether the source of its handler uses ``own.changes()``, so that it may wait for another call's write."""
    outlasts_caller: bool = False
    """Whether its handler has ``cancellable=False``."""
    answer: CallResult | None = None
    """For a stream, its items; None unless the test has read them all, with no other step in between."""
    answered_at: float = 0.0

    @property
    def handler(self) -> tuple[str, str]:
        """Its service and command."""
        return self.call.ns, self.call.cmd

    @property
    def target(self) -> Hashable:
        """Its service and key."""
        return self.call.ns, self.call.key

    @property
    def subject(self) -> Hashable:
        """Its key, which related steps share even across services; without one, its id."""
        return self.id if self.call.key is None else self.call.key

    @property
    def is_question(self) -> bool:
        """Whether it is idempotent, and returns a value. A call that returns None is made for its effect."""
        return self.method == "request" and self.call.idempotent and self.answer != CallResult()

    @property
    def has_effect(self) -> bool:
        """Whether it is known to do more than read."""
        return self.commits or not self.is_question

    @property
    def is_repeatable(self) -> bool:
        """Whether a careful client may send it again although it may have run."""
        is_idempotent = self.method == "request" and self.call.idempotent
        return self.is_sequential and (is_idempotent or self.method == "request_once")

    def needs_answer_of(self, earlier: Step) -> bool:
        """Return whether its arguments have a value, such as an id, that only the answer of ``earlier`` provides."""
        provided = leaves(earlier.answer) - earlier.arguments() - COMMON_VALUES
        return bool(self.arguments() & provided)

    def arguments(self) -> set[str]:
        """Return the `leaves` of its key and its arguments."""
        return leaves(self.call.key, *self.call.read_fields().values())


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """An ``await`` or a call in the source. A call has two points, its request and its reply."""

    name: str
    lines: "(Lines)" = field(default=(), compare=False)  # noqa: UP037 - or the class loads it
    called: tuple[str, ...] = ()
    """For a call or an answer, its handler and its service. For a commit, its service."""
    caller: Caller = Caller.SERVICE
    asks_for_lock: bool = False
    """Whether it is the call with which the user's code begins to take a lock of `Locks`."""
    is_sent: bool = False
    """Whether swimring makes the call for an ``own.send``."""
    target: Hashable = field(default=None, compare=False)
    """The service and the key that are called there, or whose work starts there."""
    retried_key: Hashable = field(default=None, compare=False)
    """The key of a call with ``idempotent=True``, whose handler swimring runs again if the reply is lost."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names by which ``swimring_accept`` can mean it, the narrowest first."""
        return *self.called, *(code.co_name for code, _ in reversed(self.lines))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Passage:
    """One time that a point is passed."""

    point: str
    number: int
    action: Action
    site: Site
    step: Step | None
    """The last call that the test has begun."""
    test_waits: Waiting
    at: float = 0.0
    """The virtual time."""
    host: str | None = None
    """The machine whose task passes the point; None for a task of the test."""
    limit: float = math.inf
    """The seconds that a time limit of the service leaves."""
    is_in_background: bool = False
    """Whether the work there serves no call of the test, as a workflow's does. Only a script records that."""
    is_of_stored_work: bool = False
    """Whether a consumer, a reminder or the handler of a sent call passes it. Only a script records that."""
    work_start: Passage | None = None
    """The start of the consumer or reminder that passes it, unless that holds the turn of its key there."""
    stream: Step | None = None
    """The stream that the main task of the test has opened last, while its block runs."""

    @property
    def held_step(self) -> Step | None:
        """The step that an overlap holds there."""
        is_in_whole_stream = self.stream is not None and self.stream.answer is not None
        return self.stream if is_in_whole_stream and not self.is_in_background else self.step


@dataclass(slots=True, kw_only=True)
class LoggedCall:
    """A call of the test or of a service, as a report shows it."""

    label: str
    step: int
    """The number of the last call that the test had begun."""
    handler: tuple[str, str] = "", ""
    key: Hashable = None
    is_sent: bool = False
    outcome: str = NO_ANSWER


@dataclass(slots=True, kw_only=True)
class LoggedRequest:
    """An HTTP request to the program of ``web=``, as a report shows it."""

    label: str
    """Its method, path and query."""
    idempotency_key: str | None
    status: int | None = None
    detail: str = ""
    """What the body of an error says about it."""


@dataclass(slots=True)
class Script:
    """The record of one run."""

    steps: dict[Hashable, Step] = field(default_factory=dict)
    streams: dict[Hashable, Step] = field(default_factory=dict)
    """The streams that the test opens. They stand apart, since the text of a fault counts only calls."""
    passages: dict[tuple[str, int], Passage] = field(default_factory=dict)
    passed: Counter[str] = field(default_factory=Counter)
    """How often each point was passed."""
    calls: list[LoggedCall] = field(default_factory=list)
    requests: deque[LoggedRequest] = field(default_factory=lambda: deque(maxlen=_MOST_REQUESTS))
    """The latest HTTP requests."""
    failed_calls: list[tuple[Site, type[BaseException]]] = field(default_factory=list)
    """The calls between services that have failed, each with the class of its error."""
    failed_work: dict[str, float] = field(default_factory=dict)
    """The errors of work in the background, each with the time of its last repetition; infinite if it is stuck."""
    ended: float = math.inf
    """The virtual time at which the test has ended."""
    background_until: float = 0.0
    """The last time at which the program's code ran while the test slept or read a stream."""
    has_locks: bool = False
    """Whether a node offers the recipe `Locks`."""
    has_several_nodes: bool = False
    has_web_requests: bool = False
    """Whether the program of ``web=`` has got a request."""
    has_own_faults: bool = False
    """Whether the test has caused faults itself. Only a run without faults can tell."""
    user_packages: frozenset[str] = frozenset()
    """The installed packages that count as the user's code, because swimring has called their functions."""

    @property
    def names(self) -> set[str]:
        """The handlers, services and functions that the test reaches, as ``swimring_accept`` names them."""
        return {name for passage in self.passages.values() for name in passage.site.names}

    @property
    def has_own_requests(self) -> bool:
        """Whether the test reaches the program otherwise than by calls, as over HTTP."""
        work = [passage for passage in self.passages.values() if passage.action in {*AWAITS, Action.ANSWER}]
        return self.has_web_requests or any(passage.test_waits is Waiting.FOR_OTHER for passage in work)

    @property
    def subjects_of_background_work(self) -> set[Hashable]:
        """The subjects of the steps during or after which the program works in the background."""
        in_background = [passage for passage in self.passages.values() if passage.is_in_background]
        return {passage.step.subject for passage in in_background if passage.step is not None}

    def only_waits(self, step: Step) -> bool:
        """Return whether ``step`` asks for the result of the step before it. Its commits are those of that work."""
        if step.number == 1 or not step.is_question:
            return False
        previous = self.step(step.number - 1)
        if previous.handler == step.handler:  # a poll repeats its arguments
            return previous.arguments() == step.arguments()
        return previous.subject == step.subject

    def step(self, number: int) -> Step:
        """Return the call of the test with that ``number``."""
        return [*self.steps.values()][number - 1]

    def request_of(self, step: Step) -> Passage | None:
        """Return the passage at which the test sends ``step``."""
        of_test = (passage for passage in self.passages.values() if passage.site.caller is Caller.TEST)
        return next((passage for passage in of_test if passage.step is step and passage.action is Action.CALL), None)

    def passage_of(self, fault: PointFault) -> Passage:
        """Return the passage at which ``fault`` begins."""
        return self.passages[fault.point, fault.number]

    def slow_hold(self, overlap: PointFault) -> float:
        """Return how long a race holds its step for work in the background: as long as the rest of the test took."""
        return min(self.ended - self.passage_of(overlap).at, _SLOWEST_OVERLAP)

    def up_to(self, passage: Passage) -> list[Passage]:
        """Return the passages before ``passage``, the latest first."""
        return [*takewhile(lambda earlier: earlier is not passage, self.passages.values())][::-1]

    def earlier_in_work(self, passage: Passage) -> list[Passage]:
        """Return the passages before ``passage`` that have its `Passage.work_start`."""
        return [earlier for earlier in self.up_to(passage) if earlier.work_start is passage.work_start]

    def following(self, step: Step) -> list[Step]:
        """Return the next three calls of the test's main task; none if another task makes ``step``."""
        if not step.is_sequential:
            return []
        later = [*self.steps.values()][step.number : step.number + _LOOKS_AHEAD]
        return [other for other in later if other.is_sequential]

    def preceding(self, stream: Step) -> list[Step]:
        """Return the last three calls of the test's main task before ``stream``, with no other stream in between."""
        earlier = [*self.steps.values()][: stream.number][-_LOOKS_AHEAD:]
        return [other for other in earlier if other.is_sequential and other.streams_before == stream.streams_before]

    def has_steady_items(self, step: Step) -> bool:
        """Return whether ``step`` is a stream that follows no work in the background. A follower may skip states."""
        during_step = [passage for passage in self.passages.values() if passage.stream is step]
        return step.method == "open" and not any(passage.is_in_background for passage in during_step)

    def overtaker(self, passage: Passage) -> int:
        """Return the number of the test's call that may overtake the work at ``passage``; 0 if there is none.

        A fault can hold that work back until the call has run, to see whether old work overwrites a newer effect.
        A sleep of the test means "until the work in the background is done", so a later call may count on that work.
        Only a newer call of the same handler and key overtakes across a sleep.
        """
        step = passage.step
        if step is None:
            return 0
        later = next((other for other in self.following(step) if other.has_effect), None)
        if later is None:
            return 0
        has_waited = passage.test_waits is not Waiting.FOR_STEP or later.sleeps_before > step.sleeps_before
        is_newer = (later.handler, later.call.key) == (step.handler, step.call.key)
        return later.number if is_newer or not has_waited else 0
