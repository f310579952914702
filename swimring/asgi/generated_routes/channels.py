"""The route of a handler with a channel: a WebSocket with a JSON object in each message.

The client sends ``{"item": ...}``, and ``{"end": true}`` after its last item. The server sends ``{"item": ...}``, then
``{"result": ...}`` or ``{"problem": ...}``, and closes. A page cannot read why a handshake was refused, so wrong fields
of the URL are reported in a ``problem`` message, after the handshake.

Three tasks serve a connection. Each runs until it has an `_Ending`, and `_Race` chooses the one to send:

    task               passes                                          ends the connection when
    `_Messages.read`   messages from the socket into a buffer          the client leaves, or the buffer stays full
    `_to_handler`      items from the buffer to the handler            a message is wrong
    `_to_client`       the handler's items to the socket               the handler returns or fails

The close of a client arrives behind its messages. Without the buffer, a handler that is slow to read would hide it.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final, NamedTuple

import anyio
from anyio.abc import TaskGroup
from fastapi import WebSocket, WebSocketDisconnect, status
from fastapi.websockets import WebSocketState
from pydantic import TypeAdapter, ValidationError

from swimring.asgi.program_state import WEBSOCKET_MAX_SIZE, in_trace, mesh
from swimring.errors import InvalidRequest, LocalProtocolError
from swimring.identity import Key
from swimring.service import ChannelCall, ChannelEndpoint

from .failed_calls import fail_dependencies
from .handler_fields import HandlerFields, parameter
from .heavy_input import HeavyObject, convert, parse
from .json_types import FirstMistakes, JsonType
from .operation import Operation
from .problems import CallProblem, describe, invalid, is_owner_lost, mistakes

MAX_MESSAGE: Final = 1024 * 1024
"""Characters of a message of the client, unless ``--websocket-max-size`` allows more."""
MAX_AHEAD: Final = 4 * MAX_MESSAGE
"""Characters of the messages that wait in the buffer. Beyond them, the client waits. It grows with that option."""
_MESSAGE_COST: Final = 64
"""Characters that each message counts in addition, so that empty ones fill the buffer too."""
_MIB: Final = 1024 * 1024
_CLOSE_WITHIN: Final = 2.0
_STALLED: Final = "the handler is %g MiB behind, and takes no further message"
_FORMS: Final = 'a message is text of at most %g MiB: {"item": ...}, or {"end": true} after the last item'


class _Ending(NamedTuple):
    """The last message to a client, and the code of RFC 6455 with which its WebSocket is closed."""

    text: str
    code: int
    status: int | None = None
    """That of the problem, if the call has failed."""


_CLIENT_HAS_LEFT: Final = _Ending("", status.WS_1001_GOING_AWAY)
"""The ending that is not sent."""


class _Race:
    """Collects the endings of the tasks of one connection. Several can end before the cancellation reaches them."""

    def __init__(self, tasks: TaskGroup) -> None:
        self._tasks = tasks
        self._endings: list[_Ending] = []

    def start(self, function: Callable[[], Awaitable[_Ending]]) -> None:
        """Run ``function`` in a task, and cancel all tasks when it has an ending."""

        async def run() -> None:
            self._endings.append(await function())
            self._tasks.cancel_scope.cancel()

        self._tasks.start_soon(run)

    def prefer(self, ending: _Ending) -> None:
        """Put the end of the call before the others, because it shows the client what the handler has done."""
        self._endings.insert(0, ending)

    def winner(self) -> _Ending:
        """Return the first ending, unless the client has left."""
        if _CLIENT_HAS_LEFT in self._endings:
            return _CLIENT_HAS_LEFT
        return self._endings[0]


class _Messages:
    """The buffer of the messages that the client has sent. A binary one is kept as "", which is refused later."""

    def __init__(self, max_size: int) -> None:
        self.max_size: Final = max_size
        self._max_ahead = MAX_AHEAD * max_size // MAX_MESSAGE
        self._texts = deque[str]()
        self._size = 0
        self._added = anyio.Event()
        self._taken = anyio.Event()

    async def read(self, socket: WebSocket, *, within: float) -> _Ending:
        """Fill the buffer until the client leaves, or the buffer has been full for ``within`` seconds."""
        while (message := await socket.receive())["type"] != "websocket.disconnect":
            text = message.get("text") or ""
            self._texts.append(text)
            self._size += len(text) + _MESSAGE_COST
            self._added.set()
            while self._size > self._max_ahead:
                self._taken = anyio.Event()
                with anyio.move_on_after(within):
                    await self._taken.wait()
                if not self._taken.is_set():  # the client may have left, which nothing shows while it is not read
                    detail = _STALLED % (self._max_ahead / _MIB)
                    return _failure(CallProblem("Overloaded", 429, detail, "resource_exhausted", maybe_executed=True))
        return _CLIENT_HAS_LEFT

    async def take(self) -> str:
        """Wait for the next message."""
        if not self._texts:
            self._added = anyio.Event()
            await self._added.wait()
        text = self._texts.popleft()
        self._size -= len(text) + _MESSAGE_COST
        self._taken.set()
        return text


class ChannelRoute:
    """Answers the WebSockets of one handler with a channel.

    Attributes:
        respond: the function for FastAPI.
        fields: where each argument comes from.
    """

    def __init__(
        self,
        endpoint: ChannelEndpoint[..., Any, Any, Any],
        operation: Operation,
        given: Mapping[str, Callable[..., Any]],
        within: float,
    ) -> None:
        """Make the function of the route.

        Args:
            endpoint: the handler.
            operation: its path.
            given: the dependencies of FastAPI that supply some of its arguments. The client puts the others in the URL.
            within: the seconds for which the buffer may stay full.
        """
        self._endpoint = endpoint
        self._within = within
        self.fields = HandlerFields(endpoint, operation, given)
        self._url = TypeAdapter[dict[str, Any]](self.fields.as_one_type(in_url=True))
        received: Any = Annotated[JsonType(endpoint.signature.receives, is_input=True).annotation, FirstMistakes]
        self._received = TypeAdapter[Any](received)
        self._item = JsonType(endpoint.signature.items)
        self._result = JsonType(endpoint.signature.result)

        async def respond(socket: WebSocket, **arguments: Any) -> None:
            with suppress(WebSocketDisconnect), in_trace(socket):
                await self._respond(socket, arguments)

        # FastAPI reads the signature, so it gets the parameters for the key and the dependencies.
        self.fields.sign(respond, [parameter("socket", WebSocket)])
        self.respond: Final = respond

    async def _respond(self, socket: WebSocket, arguments: Mapping[str, Any]) -> None:
        key = self.fields.read_key(socket, arguments)
        given = self.fields.read_given(arguments)
        await socket.accept()
        wrong = self.fields.check_url(socket, self.fields.in_query)
        fields = {}
        try:
            fields = self._url.validate_python(self.fields.texts_in_url(socket))
        except ValidationError as error:
            wrong += mistakes(error.errors())
        if wrong:
            ending = _failure(invalid(_in_words(wrong)))
        else:
            ending = await self._talk(socket, key, {**fields, **given})
        if ending is _CLIENT_HAS_LEFT:
            return
        await socket.send_text(ending.text)
        await socket.close(ending.code)
        # hypercorn keeps a connection and its tasks for as long as its queue of messages is full, so empty it.
        with anyio.move_on_after(_CLOSE_WITHIN):
            while socket.client_state is WebSocketState.CONNECTED:
                await socket.receive()
        if ending.status is not None:
            await fail_dependencies(socket.scope, ending.status)

    async def _talk(self, socket: WebSocket, key: Key | None, fields: Mapping[str, Any]) -> _Ending:
        """Call the handler, and run the three tasks until one has an ending."""
        caller = await mesh(socket)  # the node or the client of this web program
        messages = _Messages(max(MAX_MESSAGE, socket.scope.get(WEBSOCKET_MAX_SIZE, 0)))
        async with anyio.create_task_group() as tasks:
            race = _Race(tasks)
            race.start(partial(messages.read, socket, within=self._within))
            try:
                async with caller.open(self._endpoint, key, **fields) as call:
                    race.start(partial(self._to_handler, messages, call))
                    race.prefer(await self._to_client(call, socket))  # this task is the third
            except WebSocketDisconnect:
                race.prefer(_CLIENT_HAS_LEFT)
            except Exception as error:  # noqa: BLE001 - each error of a call is a message
                ending = _failure(describe(error, self._endpoint, self.fields.sent_by_client(key, fields)))
                if is_owner_lost(error):
                    ending = ending._replace(code=status.WS_1012_SERVICE_RESTART)
                race.prefer(ending)
            tasks.cancel_scope.cancel()
        return race.winner()

    async def _to_client(self, call: ChannelCall[Any, Any, Any], socket: WebSocket) -> _Ending:
        """Send the handler's items to the client, and return its result."""
        async for item in call:
            await socket.send_text(f'{{"item":{self._item.write(item)}}}')
        result = self._result.write(await call.result())
        return _Ending(f'{{"result":{result}}}', status.WS_1000_NORMAL_CLOSURE)

    async def _to_handler(self, messages: _Messages, call: ChannelCall[Any, Any, Any]) -> _Ending:
        """Send the client's items to the handler, until a message is wrong."""
        has_ended = False
        try:
            while True:
                content = await _parse_or_none(await messages.take(), messages.max_size)
                match content:
                    case {"item": _, **others} if not others and not has_ended:
                        item = await self._check_item(content)
                        await _send_unless_ended(call.send(item))
                    case {"end": True, **others} if not others and not has_ended:
                        has_ended = True
                        await _send_unless_ended(call.send_eof())
                    case _:
                        raise InvalidRequest(_FORMS % (messages.max_size / _MIB))
        except InvalidRequest as error:
            return _failure(invalid(error.reason, maybe_executed=True))
        except LocalProtocolError as error:  # the item cannot be encoded
            return _failure(invalid(str(error), maybe_executed=True))

    async def _check_item(self, message: Mapping[str, Any]) -> Any:
        """Return the item of a message as the type that the handler receives, or raise `InvalidRequest`."""
        check = partial(self._received.validate_python, message["item"])
        try:
            if type(message) is HeavyObject:  # it was slow to parse, so a thread checks it where that is safe
                return await convert(check, runs_program_code=self._endpoint.runs_program_code)
            return check()
        except ValidationError as error:
            raise InvalidRequest(_in_words(error.errors(), "item")) from None


async def _parse_or_none(text: str, max_size: int) -> Any:
    if len(text) <= max_size:
        with suppress(ValueError, RecursionError):
            return await parse(text)
    return None


async def _send_unless_ended(sending: Awaitable[None]) -> None:
    try:
        await sending
    except InvalidRequest, LocalProtocolError:  # the item cannot be encoded
        raise
    except Exception:  # noqa: BLE001 - the call has ended, and `_to_client` gets the reason
        return


def _in_words(wrong: Iterable[Mapping[str, Any]], *location: str) -> str:
    """Turn the errors of pydantic into a text such as "item.price: Field required"."""
    sentences = []
    for mistake in mistakes(wrong):
        path = ".".join(map(str, (*location, *mistake["loc"])))
        sentences.append(f"{path}: {mistake['msg']}")
    return "; ".join(sentences)


def _failure(problem: CallProblem) -> _Ending:
    """Return the ending for ``problem``. A lasting one would come again if the client connected again."""
    code = status.WS_1008_POLICY_VIOLATION if problem.is_lasting else status.WS_1011_INTERNAL_ERROR
    return _Ending(f'{{"problem":{problem.to_json()}}}', code, problem.status)
