"""For handlers that tests run with both values of ``one_at_a_time``."""

import functools


def in_turn(handler):
    """Let a handler run in a block of ``own.turn()``. That changes nothing if it has the turn anyway."""

    @functools.wraps(handler)
    async def run(request, *arguments, **options):
        if request.own.owned.one_at_a_time:
            return await handler(request, *arguments, **options)
        async with request.own.turn():
            return await handler(request, *arguments, **options)

    return run
