"""Middleware: functions around the handlers of a service or a node.

Each one is a coroutine that gets the request and the rest of the chain. It runs in the task of the handler. A chain is
walked with one small object for each function, so a service without middleware pays nothing.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol, TypeAlias

from swimring._internal.signatures import signature_of
from swimring._internal.wrapped_functions import refuse_plain_wrapper
from swimring.calls.streams.item_versions import note_middleware
from swimring.errors import ConfigError

from .endpoint import Request

type Handle = Callable[[Request], Awaitable[object]]


class CallNext(Protocol):
    """The rest of the chain: the next middleware, and at the end the handler."""

    @property
    def is_stream(self) -> bool:
        """Whether the handler yields or has a channel. The call lasts as long as the stream then."""
        ...

    def __call__(self, request: Request, /) -> Awaitable[object]:
        """Go on with ``request``; return the answer as the plain value that the caller gets, None after items.

        The key is opened and the arguments are checked in here. After a failure it may be called again, unless the call
        has items or streams.

        Raises:
            LocalProtocolError: ``request`` has another service, command or key than the call.
            Exception: whatever the handler raises, and refusals before it has begun.
        """
        ...


Middleware: TypeAlias = Callable[[Request, CallNext], Awaitable[object]]
"""A function around handlers."""


class Chain:
    """The rest of a chain for one call: a `CallNext`."""

    __slots__ = ("_at", "_handle", "_middleware", "is_stream")

    def __init__(self, middleware: Sequence[Middleware], handle: Handle, *, is_stream: bool, at: int = 0) -> None:
        """Run ``middleware`` from the function ``at`` on, the first one outermost, around ``handle``."""
        self._middleware = middleware
        self._handle = handle
        self._at = at
        self.is_stream: Final = is_stream

    def __call__(self, request: Request, /) -> Awaitable[object]:
        """As `CallNext`."""
        if self._at == len(self._middleware):
            if self.is_stream:
                # Middleware may treat each caller differently. So the items must not be marked as equal for all
                # callers, which would let a web server pass one stream on to several pages.
                note_middleware()
            return self._handle(request)
        rest = Chain(self._middleware, self._handle, is_stream=self.is_stream, at=self._at + 1)
        return self._middleware[self._at](request, rest)


def check_middleware(function: Middleware, *, setting: str) -> None:
    """Check that ``function`` can be middleware.

    Raises:
        ConfigError: it is not an async function, or does not take two arguments.
    """
    plain = function.func if isinstance(function, functools.partial) else function
    called = plain if inspect.isroutine(plain) else getattr(plain, "__call__", plain)  # noqa: B004 - for its signature
    allowed = "an async function with a request and call_next"
    refuse_plain_wrapper(called, setting)
    if not inspect.iscoroutinefunction(called):
        raise ConfigError(setting, getattr(plain, "__qualname__", repr(plain)), allowed)
    try:
        signature_of(function).bind(None, None)
    except TypeError as error:
        raise ConfigError(setting, f"{getattr(plain, '__qualname__', plain)}: {error}", allowed) from None
