"""The same call for many keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from swimring import ManyCalls

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from swimring import Caller, KeyLike

K = TypeVar("K", bound="KeyLike")
T = TypeVar("T")


async def call_for_each(caller: Caller, keys: Iterable[K], call: Callable[[K], Awaitable[T]]) -> dict[K, T]:
    """Return the result of ``call`` for each key, in the order of ``keys``.

    Raises:
        Exception: what the first call that failed has raised. The others are cancelled.
    """
    return await ManyCalls(caller).for_each(keys, call)
