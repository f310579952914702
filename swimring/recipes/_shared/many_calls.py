"""The same call for many keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from swimring import Caller

T = TypeVar("T")

AT_ONCE: Final = 64
"""Calls that run at the same time. Those to one node share packets."""


async def call_for_each(caller: Caller, keys: Iterable[str], call: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Return the result of ``call`` for each key, in the order of ``keys``.

    Raises:
        Exception: what the first call that failed has raised. The others are cancelled.
    """
    results: dict[str, T] = {}
    failures: list[Exception] = []
    ordered = list(dict.fromkeys(keys))
    waiting = iter(ordered)

    async def work() -> None:
        try:
            for key in waiting:
                results[key] = await call(key)
        except Exception as error:  # noqa: BLE001 - it is raised again below, without the group of a nursery
            failures.append(error)
            nursery.cancel_scope.cancel()

    async with caller.event_loop.nursery() as nursery:
        for _ in range(min(AT_ONCE, len(ordered))):
            nursery.start_soon(work)
    if failures:
        raise failures[0]
    return {key: results[key] for key in ordered}
