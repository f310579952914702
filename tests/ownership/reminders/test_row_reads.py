"""A handler that runs on a reserved row, without a lease, may only read: any write would be lost."""

import pytest

from swimring import Service
from swimring.codec import encode
from swimring.errors import LocalProtocolError
from swimring.identity import Fence
from swimring.ownership.durable.row_reads import NEEDS_LEASE, read_row
from swimring.state import StateCopy


async def read(own):
    return list(own.state)


async def change_in_place(own):
    own.state.append(2)
    return "stored"


async def assign(own):
    own.state = [2]
    return "stored"


async def change_and_raise(own):
    own.state.append(2)
    raise ValueError("a durable key stores this change, too")


async def swallow_the_refusal(own):
    with pytest.raises(LocalProtocolError):
        await own.checkpoint()
    return "stored"


async def on_row(handle):
    owned = Service("kv").own_keys(list[int], durable=True)
    copy = StateCopy(state_key=("kv", b"k"), fence=Fence(1, "a"), sequence=1, replicas=0, state=encode([1]))
    return await read_row(owned, "k", copy, handle)


async def test_a_read_is_answered_from_the_row():
    assert await on_row(read) == [1]


@pytest.mark.parametrize("write", [change_in_place, assign, change_and_raise, swallow_the_refusal])
async def test_a_write_gets_no_answer_and_runs_again_under_a_lease(write):
    assert await on_row(write) is NEEDS_LEASE
