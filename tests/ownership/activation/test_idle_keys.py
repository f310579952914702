"""The process pauses between two keys that it closes in one step, so no other task has noticed the pause."""

import pytest
import trio

from swimring import OwnershipLost, Service
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.open_memory import OpenMemory
from tests.support.state.ownership_nodes import PausingHost, open_nodes


@pytest.fixture
def host(monkeypatch):
    """A host that pauses after each key that it has closed."""
    host = PausingHost()
    break_cycles = Activation.break_cycles

    def break_cycles_and_pause(activation):
        break_cycles(activation)
        host.paused += 15

    monkeypatch.setattr(Activation, "break_cycles", break_cycles_and_pause)
    return host


async def add(own):
    own.state += 1
    return own.state


def open_keys(node):
    return {activation.key: activation for activation in node.ownership._activations.snapshot()}


async def test_idle_keys_close_with_their_changes_in_spite_of_pauses(autojump_clock, host):
    owned = Service("kv").own_keys(int, idle=5, replicas=0)
    async with open_nodes("a", hosts={"a": host}) as (a,):
        for key in "xyz":
            await a.ownership.run(owned, key, add)
        await trio.sleep(6)
        assert (list(open_keys(a)), host.paused) == ([], 45)
        assert [await a.ownership.run(owned, key, add) for key in "xyz"] == [2, 2, 2]


@pytest.mark.parametrize("cause", ["idle time", "lack of memory"])
async def test_the_closing_goes_on_if_a_pause_ends_the_next_key_in_its_move(autojump_clock, monkeypatch, host, cause):
    owned = Service("kv").own_keys(int, idle=5 if cause == "idle time" else 600, budget=60, replicas=0)

    async def wait(_own):
        await trio.sleep_forever()

    async def keep_open():
        with pytest.raises(OwnershipLost):
            await a.ownership.run(owned, "y", wait)

    async with open_nodes("a", hosts={"a": host}) as (a,), trio.open_nursery() as nursery:
        for key in "xyz":
            await a.ownership.run(owned, key, add)
        nursery.start_soon(keep_open)
        await trio.sleep(1)
        a.ownership._leases.release(open_keys(a)["y"].lease)
        if cause == "lack of memory":
            monkeypatch.setattr(OpenMemory, "capacity", 0)
        await trio.sleep(10)
        assert list(open_keys(a)) == []
