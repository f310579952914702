"""`is_handling_error` relies on a detail of CPython, so each way to be inside or past an error has a case."""

from contextlib import suppress

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swimring._internal.handled_errors import is_handling_error


async def in_finally():
    try:
        raise KeyError
    finally:
        await trio.sleep_forever()


async def in_a_generator():
    async def items():
        yield await in_finally()

    await anext(items())


async def in_a_generator_with_a_default():
    async def items():
        yield await in_finally()

    await anext(items(), None)


async def without_an_error():
    await trio.sleep_forever()


async def past_an_error():
    with suppress(IndexError):
        raise IndexError
    await trio.sleep_forever()


async def with_a_kept_error():
    try:
        raise KeyError
    except KeyError as error:
        kept = error
    await trio.sleep_forever()
    return kept


HANDLING = in_finally, in_a_generator, in_a_generator_with_a_default


@pytest.mark.parametrize("program", [*HANDLING, without_an_error, past_an_error, with_a_kept_error])
async def test_a_task_handles_an_error_only_inside_its_clause(program):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(program)
        await wait_all_tasks_blocked()
        [task] = nursery.child_tasks
        assert is_handling_error(task) is (program in HANDLING)
        nursery.cancel_scope.cancel()
