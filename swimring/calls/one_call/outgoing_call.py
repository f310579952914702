"""One call made here, from the message to the frame and back to the task that waits for the answer.

An object for each layer would cost each call time, so all layers write into one `OutgoingCall`:

    layer                                    its main attributes
    the caller                               ns, cmd, key, fields, streams, idempotent, within, options
    the router, which chooses the node       attempt, hops, once, own_deadline, span, address, batch
    the connection, which waits              deadline, remaining, waiter, answer, offered
    the session, the protocol without I/O    call_id, value, and the others of the base class `FastCall`

A result on the fast path arrives decoded in ``value``. Every other outcome arrives in ``answer``.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Protocol

from swimring.calls.streams.byte_stream import SessionStream
from swimring.calls.streams.stream_sources import NO_STREAMS
from swimring.calls.tasks.call_scopes import CallScopes
from swimring.calls.tasks.event_loop import Event, EventLoop
from swimring.codec import as_cbor, pack, pack_typed, unpack
from swimring.errors import LocalProtocolError
from swimring.identity import Address, Key
from swimring.mux import Answer, CallState, FastCall, encode_fields, join_message, split_message

from .deduplication import CanonicalFields, Deliveries
from .spans import ActiveSpan

_NO_FIELDS: Final[Mapping[str, object]] = MappingProxyType({})
_NEVER: Final = math.inf
NO_VALUE: Final = sentinel("NO_VALUE")
"""The value of a call that has none yet."""


class RareOptions(NamedTuple):
    """The options that few calls have. All attempts of a call share them, and all plain calls share one object."""

    forward: bool = False
    """Whether a node that does not own the key shall hand the call on."""
    input_note: bytes = b""
    """Marks the arguments that the handler's node has to convert, because the caller lacks their classes."""
    attempt_within: float = _NEVER
    """The time limit of each attempt, if the call is idempotent and has no key."""
    until: float | None = None
    """The deadline to send instead, for a call that may outlive the deadline of the scope in which it is made."""
    scopes: CallScopes | None = None
    """The scopes whose deadline is sent, for a call that a block holds open: see `keep_scopes`."""
    is_followed: bool = False
    """Whether the caller opens the call again if its stream breaks."""
    may_take_turn: bool = False
    """For a call that a block holds open: whether other calls to its key may have to wait for its end."""
    watch: Callable[[], AbstractContextManager[None]] | None = None
    """Surrounds a request with all its attempts."""


_PLAIN: Final = RareOptions()


class AnswerListener(Protocol):
    """Stands in for the task of a call that was sent in a batch."""

    scopes: CallScopes
    """The cancel scopes that give the call its deadline."""
    on_answer: Callable[[OutgoingCall], None]
    """Called when the call has its ``value`` or its ``answer``."""


class OutgoingCall(FastCall):
    """A call, and the task that waits for its answer.

    The same object goes through all layers. The router reads the key. The session sends the fields, keeps the object
    until the answer arrives, and returns it with the value. It is sent once: each further attempt, and each member that
    gets the same message, has a copy (`copy`).
    """

    __slots__ = (
        "address", "answer", "answered", "attempt", "batch", "body", "cmd", "deadline", "fields", "hops", "idempotent",
        "key", "meaning", "ns", "offered", "once", "options", "own_deadline", "relies", "remaining", "span", "streams",
        "traceparent", "turns", "waiter", "within",
    )  # fmt: skip

    meaning: CanonicalFields | None
    """Only for a call with ``once``: returns its fields in a canonical form, for a hash that identifies the call."""

    def __init__(
        self,
        ns: str = "",
        cmd: str = "",
        key: Key | None = None,
        fields: Mapping[str, object] | None = _NO_FIELDS,
        idempotent: bool = False,  # noqa: FBT001, FBT002 - by position, because it is made for every call
        streams: Mapping[str, object] = NO_STREAMS,
    ) -> None:
        """Describe a call of the command ``cmd`` of the service ``ns``.

        ``idempotent`` is whether it may run twice, ``streams`` has the source of each named byte stream.
        """
        self.ns = ns
        self.cmd = cmd
        self.key = key
        """The call is routed by it."""
        self.fields = fields
        """The rest of the message; None if only ``body`` has it."""
        self.idempotent = idempotent
        self.options = _PLAIN
        self.relies = False
        """Whether the caller counts on the handler being declared safe to repeat. The handler's node checks that."""
        self.streams = streams
        self.hops = 0
        """Nodes that were called before this one since the last pause between attempts."""
        self.attempt = 0
        """Attempts before this one."""
        self.traceparent: str | None = None
        """W3C trace context."""
        self.turns: tuple[int, ...] = ()
        """The numbers of the key locks whose holders wait for this call. A call back to such a key would deadlock."""
        self.once: Deliveries | None = None
        """The id of a call that takes effect once."""
        self.span: ActiveSpan | None = None
        """The call, or this attempt of it, for the observers that follow it; None if there are none."""
        self.within = _NEVER
        """The time limit of the call itself, in seconds. Scopes around it may end earlier."""
        self.own_deadline = _NEVER
        """When that limit is over."""
        self.deadline = _NEVER
        """The earliest of all deadlines when the call was sent, or the later one that `MovingDeadlines` has sent."""
        self.remaining = _NEVER
        """The seconds that were left when the call was sent."""
        self.address: Address | None = None
        """The node that was called last, for observers that need spans."""
        self.body: bytes | None = None
        """The fields, encoded."""
        # The fields of the base class, without the cost of calling its constructor. They are the session's bookkeeping:
        # `number` is the request's position in the send queue, and `parts` and `size` collect an incomplete answer.
        self.state = CallState.RUNNING
        self.call_id = 0
        self.stream_count = 0
        self.number = 0
        self.size = 0
        self.fast = self.cast = self.cancelled = self.failed = False
        self.parts = None
        self.value = NO_VALUE
        self.answer: Answer | None = None
        """An answer that is not a value of a fast-path reply."""
        self.offered: dict[str, SessionStream] | None = None
        """The streams that come with the answer; None if no task would read them."""
        self.waiter: Any = None
        """The task or future that is parked until the answer arrives: see `EventLoop.park`."""
        self.answered: Event | None = None
        """For further tasks that wait."""
        self.batch: AnswerListener | None = None
        """Learns of the answer, while the call has no task of its own."""

    def __repr__(self) -> str:
        return f"<call of {self.ns}:{self.cmd}, key {self.key!r}, attempt {self.attempt}>"

    @property
    def service_key(self) -> tuple[str, Key] | None:
        """Its service and its key, for whose turn it may wait; None without a key."""
        return None if self.key is None else (self.ns, self.key)

    def copy(self, *, hops: int, attempt: int = 0) -> OutgoingCall:
        """Return the same call for another attempt or member. Its time limit and ``meaning`` stay with this one."""
        copy = OutgoingCall(self.ns, self.cmd, self.key, self.fields, self.idempotent, self.streams)
        copy.hops = hops
        copy.attempt = attempt
        copy.options = self.options
        copy.relies = self.relies
        copy.traceparent = self.traceparent
        copy.span = self.span
        copy.turns = self.turns
        copy.once = self.once
        copy.body = self.body
        return copy

    def follow(self, span: ActiveSpan) -> None:
        """Note the span of this call or attempt, and let its trace travel."""
        self.traceparent = span.traceparent(self.traceparent)
        self.span = span if span.wanted else None

    def packed(self) -> bytes:
        """Return the fields as bytes for `unpack`.

        Raises:
            LocalProtocolError: a field is no wire value.
        """
        if self.body is None:
            assert self.fields is not None
            self.body = encode_fields(self.fields)
        return self.body

    def encoded(self) -> bytes:
        """Return the fields as CBOR, which is the same in every release. Raises as `packed`."""
        return as_cbor(self.packed())

    def read_fields(self) -> Mapping[str, Any]:
        """Return the fields, also if only ``body`` has them."""
        fields: Mapping[str, Any] = unpack(self.packed()) if self.fields is None else self.fields
        return fields

    def settle(self, answer: Answer, event_loop: EventLoop) -> None:
        """Keep the answer and wake all tasks that wait for it."""
        self.answer = answer
        if self.waiter is not None:
            event_loop.wake(self)
        elif self.batch is not None:
            self.batch.on_answer(self)
        if self.answered is not None:
            self.answered.set()

    async def wait(self, event_loop: EventLoop) -> Answer:
        """Wait for the answer. Any number of tasks may."""
        if self.answer is None:
            if self.answered is None:
                self.answered = event_loop.event()
            await self.answered.wait()
        assert self.answer is not None
        return self.answer


def keep_scopes(call: OutgoingCall, event_loop: EventLoop) -> None:
    """Let ``call`` and its later copies belong to the scopes around the current task, unless it has scopes already."""
    if call.options.scopes is None and call.options.until is None:
        call.options = call.options._replace(scopes=CallScopes(event_loop))


def deadline_to_send(call: OutgoingCall, event_loop: EventLoop) -> float:
    """Return the deadline for the handler of ``call``, if the current task sends it now."""
    if call.options.scopes is not None:
        return call.options.scopes.deadline()
    if call.options.until is not None:
        return call.options.until
    return event_loop.deadline()


class TypedMessage(dict[str, Any]):
    """A message whose fields share no part with the program, so that `pack_typed` may write them."""

    __slots__ = ()


class NotedMessage(dict[str, Any]):
    """A message with the `RareOptions.input_note` of its call. ``message | more`` keeps the note."""

    def __init__(self, message: Mapping[str, object], input_note: bytes) -> None:
        """Copy ``message``."""
        super().__init__(message)
        self.input_note: Final = input_note

    def __or__(self, more: Any) -> Any:
        return NotedMessage({**self, **more}, self.input_note)


class EncodedMessage(NotedMessage):
    """A message whose fields are encoded already, so that a worker thread can do that for a large one."""

    def __init__(self, message: Mapping[str, object]) -> None:
        """Encode the fields; raises as `outgoing` and `OutgoingCall.packed`."""
        super().__init__(message, message.input_note if isinstance(message, NotedMessage) else b"")
        # `split_message` returns ns, cmd, key and the fields.
        self.body: Final = encode_fields(split_message(message)[3])


def outgoing(
    message: Mapping[str, object], *, idempotent: bool = False, streams: Mapping[str, object] = NO_STREAMS
) -> OutgoingCall:
    """Make a call from a whole message.

    Raises:
        InvalidRequest: it is no mapping with text keys, or its ns, cmd or key is of the wrong kind. Nothing was sent.
    """
    ns, cmd, key, fields = split_message(message)
    call = OutgoingCall(ns, cmd, key, fields, idempotent, streams)
    if isinstance(message, NotedMessage):
        call.options = call.options._replace(input_note=message.input_note)
        if type(message) is EncodedMessage:
            call.body = message.body
            call.relies = idempotent  # only a caller that has the handler's declaration makes such a message
    elif (is_typed := type(message) is TypedMessage) or key is not None:
        try:
            call.body = pack_typed(fields) if is_typed else pack(fields)
        except LocalProtocolError:  # `packed` raises it again, when the call is counted and traced
            return call
        if key is not None:  # no pattern has to match its fields here, so a call that waits holds only their bytes
            call.fields = None
    return call


def to_message(call: OutgoingCall) -> dict[str, Any]:
    """Return the message that ``call`` was made from, as the pattern of a handler sees it."""
    return join_message(call.ns, call.cmd, call.key, call.read_fields())
