"""Catches the errors of a user's function that a recipe runs, such as a job or a health check.

The recipe has to survive such an error and report it, but must never swallow its own cancellation. ``except Exception``
does not do: a nursery in the user's function can raise both in one group.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from swimring import Caller
from swimring.service.recipe_interface import single_error

OF_DECORATORS: Final = "; if a decorator wraps it in a plain `def`, make that wrapper an `async def`"
"""The end of the message for a function that has to be async."""


@contextmanager
def catch_error(caller: Caller) -> Iterator[list[Exception]]:
    """Catch what the block raises, except cancellations and a Ctrl-C, and add it to the list.

    A cancelled nursery can raise both at once. A single error comes without the groups around it.
    """
    caught: list[Exception] = []
    try:
        yield caught
    except BaseException as error:
        failure, propagating = caller.event_loop.failure_in(error)
        if failure is not None:
            caught.append(single_error(failure))
        if propagating is error:
            raise
        if propagating is not None:
            raise propagating from None
