"""The race by which a client chooses among the addresses of a name, and among members and seeds.

A lost machine refuses nothing, so an attempt to reach it fails only after seconds. One attempt after the other would
add those waits up, and all at once would burden healthy nodes. So each attempt gets a head start over the next one
("Happy Eyeballs", RFC 8305):

    an old member    |--- silent ------------------x   cancelled
    a seed               |- refused     |- answers -|
                         ^ head start   ^ repeated

Invariant: a silent attempt delays the others by its head start at most. So a failed attempt is repeated while another
one is silent.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import anyio

HEAD_START: Final = 0.25
"""Seconds between two attempts of the same rank, as RFC 8305 recommends."""
GROUP_HEAD_START: Final = 2.0
"""Seconds between two groups, such as members and seeds. That is enough for a handshake with another continent."""
_REPEAT_AFTER: Final = 1.0


async def race[T](
    attempts: Sequence[Callable[[], Awaitable[T]]],
    *,
    tolerates: Callable[[Exception], bool],
    head_start: float = HEAD_START,
    discard: Callable[[T], object] = lambda _result: None,
) -> T:
    """Return the first result of any attempt. When all have failed, raise the error of the first attempt.

    Args:
        attempts: at least one, the preferred one first.
        tolerates: whether the race goes on after an error. Any other error is raised at once.
        head_start: seconds after which the next attempt begins, unless the one before it fails sooner.
        discard: closes a result that is not returned, as after a tie.
    """
    if len(attempts) == 1:
        return await attempts[0]()
    results: list[T] = []
    tolerated: dict[int, Exception] = {}
    fatal: list[Exception] = []

    async def repeat(number: int, failed: anyio.Event) -> None:
        while True:
            try:
                results.append(await attempts[number]())
                break
            except Exception as error:  # noqa: BLE001 - raised below, where the task group puts no group around it
                if not tolerates(error):
                    fatal.append(error)
                    break
                tolerated.setdefault(number, error)
            if len(tolerated) == len(attempts):
                break
            failed.set()
            await anyio.sleep(_REPEAT_AFTER)
        tasks.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as tasks:
            for number in range(len(attempts)):
                failed = anyio.Event()
                tasks.start_soon(repeat, number, failed)
                with anyio.move_on_after(head_start):
                    await failed.wait()
        if results:
            return results.pop(0)
        raise fatal[0] if fatal else tolerated[0]
    finally:
        for result in results:
            discard(result)
