"""One call for each of many keys, a bounded number at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Generic, ParamSpec, TypeVar, cast

from swimring.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from swimring.identity import Key

    from .endpoint import Caller, Endpoint

K = TypeVar("K", bound="Key")
P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

AT_ONCE: Final = 64
"""Calls that run at the same time by default. Those to one node share packets."""


class KeyResult(Generic[R_co]):
    """The outcome of the call of one key.

    Attributes:
        error: what `Caller.call` would have raised; None if the call returned.
    """

    __slots__ = ("_value", "error")

    def __init__(self, value: R_co | None = None, *, error: Exception | None = None) -> None:
        """Store a result, or the error in its place."""
        self._value = value
        self.error: Final = error

    def __repr__(self) -> str:
        return f"KeyResult({self._value!r})" if self.error is None else f"KeyResult(error={self.error!r})"

    @property
    def value(self) -> R_co:
        """The result of the handler. Reading it raises `error`, if the call failed."""
        if self.error is not None:
            raise self.error
        return cast("R_co", self._value)


class ManyCalls:
    """Makes calls for many keys. ``node.at_once(8)`` returns one."""

    def __init__(self, caller: Caller, at_once: int = AT_ONCE) -> None:
        """Let at most ``at_once`` calls of ``caller`` run at a time.

        Raises:
            ConfigError: ``at_once`` is no number of calls.
        """
        if type(at_once) is not int or at_once < 1:
            raise ConfigError("at_once", at_once, "a whole number of calls, 1 or more")
        self._caller = caller
        self._at_once = at_once

    async def call_many(
        self, endpoint: Endpoint[P, R], keys: Iterable[K], /, *args: P.args, **kwargs: P.kwargs
    ) -> dict[K, KeyResult[R]]:
        """Run ``endpoint`` for each of ``keys``: see `TypedCaller.call_many`."""

        async def call(key: K) -> KeyResult[R]:
            try:
                return KeyResult(await self._caller.call(endpoint, key, *args, **kwargs))
            except Exception as error:  # noqa: BLE001 - it is the outcome of this key
                return KeyResult(error=error)

        return await self.for_each(keys, call)

    async def for_each(self, keys: Iterable[K], function: Callable[[K], Awaitable[R]], /) -> dict[K, R]:
        """Return the result of ``function(key)`` for each key, in the order of ``keys``: for calls that differ.

        Raises:
            ConfigError: ``keys`` is one key.
            Exception: the first one that ``function`` has raised. The other calls are cancelled.
        """
        if isinstance(keys, str | bytes):
            raise ConfigError("keys", keys, "give a list of keys, even if it is one")
        results: dict[K, R] = {}
        failures: list[Exception] = []
        ordered = list(dict.fromkeys(keys))
        waiting = iter(ordered)

        async def work() -> None:
            try:
                for key in waiting:
                    results[key] = await function(key)
            except Exception as error:  # noqa: BLE001 - it is raised again below, without the group of a nursery
                failures.append(error)
                nursery.cancel_scope.cancel()

        async with self._caller.event_loop.nursery() as nursery:
            for _ in range(min(self._at_once, len(ordered))):
                nursery.start_soon(work)
        if failures:
            raise failures[0]
        return {key: results[key] for key in ordered}
