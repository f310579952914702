"""Registers the handlers by which owners and replicas exchange states, with the checks that all of them need.

Such a message comes from another node, which may be of another release or broken. So `serve` bounds the length of its
list of keys, and turns a malformed item into an `InvalidRequest` for the sender, not into a failure of this node.

docs/spec/ownership.md has the fields and answers of the messages.
"""

import functools
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from swimring._internal.commands import COMMANDS
from swimring.errors import InvalidRequest, RemoteProtocolError
from swimring.service import Request, Service
from swimring.state import StateKey, read_state_key


class PutAnswer(NamedTuple):
    """The answer to ``replicate`` for one copy. The fields are as a peer has sent them, and None if missing."""

    result: object = None
    greatest_fence: object = None
    keeps: object = None

    @classmethod
    def read(cls, items: object) -> PutAnswer:
        """Name the items of a list. Any other value confirms nothing."""
        return cls(*items[: len(cls._fields)]) if isinstance(items, list) else cls()


def serve(service: Service, *handlers: Callable[..., Awaitable[Any]]) -> None:
    """Let each of ``handlers`` answer the command of its name."""
    for handler in handlers:
        service.on(handler.__name__, idempotent=True)(_guarded(handler))


def _guarded(handler: Callable[..., Awaitable[Any]]) -> Any:
    field, most = COMMANDS[handler.__name__].bound or ("", 0)  # the field with a list, and its greatest length

    @functools.wraps(handler)
    async def answer(request: Request, **fields: Any) -> Any:
        if field and len(fields[field]) > most:
            raise InvalidRequest(f"at most {most} {field} at once")
        try:
            return await handler(request, **fields)
        except RemoteProtocolError as error:
            raise InvalidRequest(str(error)) from error

    return answer


def fields_of(request: Request) -> dict[str, Any]:
    """Return the fields with which a command is passed on: only those that were sent, as a member may lack others."""
    return {name: value for name, value in request.message.items() if name not in {"ns", "cmd", "key"}}


def read_item(item: object) -> tuple[StateKey, list[Any]]:
    """Return the key with which an item of a message begins, and the rest of the item."""
    if type(item) is list and len(item) > 1 and type(item[0]) is str and type(item[1]) is bytes:
        return read_state_key(item[0], item[1]), item[2:]
    raise RemoteProtocolError("a malformed key")
