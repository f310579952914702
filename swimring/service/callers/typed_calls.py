"""Wraps the open call of ``async with caller.open(handler, ...)`` in the class that fits that handler.

The layers below know only bytes and `HandlerFailed`. The program wants typed results and items, and wants to catch an
error that the service has declared by its own class. `_AsDeclared` converts the errors. `wrap_open_call` then chooses
by the kind of handler: one that returns a result, one that yields items, or a channel in both directions. `OpenedCall`
is the interface that these classes need. An `OpenCallHandle` is one attempt on one connection, and a `MovableCall`
wraps such attempts, so that a call can go on at another node.
"""

from collections.abc import Mapping
from typing import Any, Final

from swimring.calls import CallSender, OpenCallHandle, OutgoingCall
from swimring.calls.routing.movable_call import MovableCall
from swimring.calls.streams.item_stream import ByteStream
from swimring.errors import CallError, HandlerFailed, InvalidResult
from swimring.service.handlers.declared_errors import ErrorTypes, raise_as_declared
from swimring.service.handlers.endpoint import BaseEndpoint, Endpoint, ResultEndpoint
from swimring.service.handlers.open_calls import ChannelCall, ItemsCall, OpenedCall, TypedCall
from swimring.service.handlers.streaming_endpoints import ChannelEndpoint, StreamingEndpoint


class _AsDeclared:
    """An open call that raises the errors which its endpoint declares as their own types."""

    def __init__(self, call: OpenedCall, errors: ErrorTypes) -> None:
        self.streams: Final = call.streams
        self._call = call
        self._errors = errors

    @property
    def offered(self) -> Mapping[str, ByteStream]:
        return self._call.offered

    @property
    def outcome(self) -> str:
        return self._call.outcome

    async def result(self) -> Any:
        try:
            return await self._call.result()
        except HandlerFailed as failed:
            raise_as_declared(failed, self._errors)

    def note_error(self, error: CallError) -> None:
        self._call.note_error(error)

    async def reopen(self, refusal: CallError) -> _AsDeclared | None:
        call = await self._call.reopen(refusal)
        return None if call is None else _AsDeclared(call, self._errors)


def load_result(endpoint: Endpoint[..., Any], call: OutgoingCall, value: object, sender: CallSender) -> Any:
    """Return the result that ``value``, the answer of ``call``, stands for. Report and raise `InvalidResult`."""
    try:
        return endpoint.load_result(value)
    except InvalidResult as error:
        error.key = call.key
        sender.report_unreadable(call, error)
        raise


def wrap_open_call(endpoint: BaseEndpoint[...], untyped: OpenedCall | OpenCallHandle) -> Any:
    """Return the typed object for an open call of ``endpoint``."""
    if isinstance(untyped, OpenCallHandle):  # a call to one member, which has one attempt
        untyped = MovableCall(untyped)
    if isinstance(untyped, MovableCall):
        # With the items as its only stream, the caller sends nothing, and their end means that the handler has ended.
        untyped.only_yields = isinstance(endpoint, StreamingEndpoint) and len(untyped.streams) == 1
        # `_AsDeclared` converts only the errors of ``result()``. This converts the cause of a stream's reset.
        untyped.rebuild_error = endpoint.errors.rebuild
    call = _AsDeclared(untyped, endpoint.errors)
    if isinstance(endpoint, StreamingEndpoint):
        return ItemsCall(endpoint, call)
    if isinstance(endpoint, ChannelEndpoint):
        return ChannelCall(endpoint, call)
    assert isinstance(endpoint, ResultEndpoint)
    return TypedCall(endpoint, call)
