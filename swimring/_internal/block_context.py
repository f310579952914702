"""Helpful errors for a function that opens a block, when a program uses it without ``async with``.

``await open_node(app)`` would only say that some object cannot be awaited. With a `BlockContext` around the context
manager, the error says how to write the ``async with``.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, NoReturn, cast


class BlockContext[T](AbstractAsyncContextManager[T]):
    """Wraps an async context manager. Any use of it other than ``async with`` raises an error that shows the usage.

    The ``repr`` has the usage too, because an event loop that is given this object quotes it in its error.
    """

    __slots__ = ("_function", "_usage", "context")

    def __init__(self, context: AbstractAsyncContextManager[T], function: str, usage: str) -> None:
        """Wrap the ``context`` that ``function`` returns. ``usage`` is the advice, as the end of a sentence."""
        self.context = context
        self._function = function
        self._usage = usage

    def __repr__(self) -> str:
        return f"<{self._function}, which is no coroutine: {self._usage}>"

    async def __aenter__(self) -> T:
        return await self.context.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return await self.context.__aexit__(kind, error, trace)

    def __call__(self, *function: Callable[..., Any]) -> Any:
        """Decorate an async function, so that it runs inside the block: ``@open_node(app)``.

        A call without a function is a mistake, such as ``trio.run(open_node(app))``.
        """
        if not function:
            raise TypeError(f"{self._function} is no async function: {self._usage}")
        return cast("Any", self.context)(*function)

    def __await__(self) -> NoReturn:
        raise TypeError(f"{self._function} cannot be awaited: {self._usage}")

    def __enter__(self) -> NoReturn:
        raise TypeError(f"{self._function} needs `async with`: {self._usage}")

    def __exit__(self, *_: object) -> None: ...

    def __iter__(self) -> NoReturn:
        raise TypeError(f"{self._function} opens a block and has no items: {self._usage}")

    __aiter__ = __iter__

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"{self._function} opens a block and has no {name!r}: {self._usage}", name=name, obj=self)


def opens_block[**P, T](
    usage: str,
) -> Callable[[Callable[P, AbstractAsyncContextManager[T]]], Callable[P, AbstractAsyncContextManager[T]]]:
    """Let the async context manager that a function returns say how it is used, if it is awaited or iterated over.

    ``@opens_block("checkout.cart(...) as cart")`` stands above ``@asynccontextmanager``.

    Args:
        usage: follows ``async with`` in the errors.
    """

    def decorate(function: Callable[P, AbstractAsyncContextManager[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
        advice = f"write `async with {usage}:`"

        @functools.wraps(function)
        def explained(*args: P.args, **kwargs: P.kwargs) -> AbstractAsyncContextManager[T]:
            return BlockContext(function(*args, **kwargs), function.__name__, advice)

        return explained

    return decorate
