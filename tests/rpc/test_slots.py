"""No place is lost, whenever a waiter leaves."""

import math
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swimring.rpc.workers.slots import Slots


@pytest.mark.parametrize("is_chosen", [False, True])
async def test_a_cancelled_waiter_keeps_no_place(is_chosen):
    slots = Slots(0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(slots.take, deadline=math.inf))
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        if is_chosen:
            slots.resize(1)
    slots.resize(1)
    assert (slots.waiting, slots.take_nowait(), slots.take_nowait()) == (0, True, False)
