"""No place is lost, whenever a waiter leaves."""

import math
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swimring.rpc.workers.places import Places


@pytest.mark.parametrize("is_chosen", [False, True])
async def test_a_cancelled_waiter_keeps_no_place(is_chosen):
    places = Places(0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(places.take, deadline=math.inf))
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        if is_chosen:
            places.resize(1)
    places.resize(1)
    assert (places.waiting, places.take_nowait(), places.take_nowait()) == (0, True, False)
