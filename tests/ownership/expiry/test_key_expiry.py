"""Reports of the use of keys with ``forget_after``."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from swimring.errors import InvalidRequest
from swimring.service import KeyState, Service
from swimring.testing import SimulatedHost
from tests.support.state.ownership_nodes import open_nodes

FORGET_AFTER = 100.0


async def write(own: KeyState[int]) -> None:
    own.state += 1
    await own.checkpoint()


async def read(own: KeyState[int]) -> None:
    await trio.lowlevel.checkpoint()


def hosts() -> dict[str, SimulatedHost]:
    return {name: SimulatedHost(name, seed=1) for name in "ab"}


async def test_a_replica_keeps_a_key_that_is_only_read_and_drops_it_after_the_last_use(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned = Service("kv").own_keys(int, replicas=1, forget_after=FORGET_AFTER)
    async with open_nodes("a", "b", hosts=hosts(), states=[owned]) as (a, b):
        key = next(f"k{n}" for n in range(99) if a.rings.ring("kv").owners(f"k{n}".encode(), 1) == ("a",))
        await a.ownership.run(owned, key, write)
        for _ in range(10):
            await trio.sleep(FORGET_AFTER / 2)
            await a.ownership.run(owned, key, read)
        assert len(b.ownership.store) == 1
        assert b.asked["touched"] <= 11  # as many as uses
        await trio.sleep(2 * FORGET_AFTER)
        assert (len(a.ownership.store), len(b.ownership.store), a.ownership.statistics().scopes) == (0, 0, 0)


@pytest.mark.parametrize(
    "uses",
    [[["kv"]], [["kv", b"k", 1, "a"]], [["kv", b"x" * 2_000, 1, "a", 1, None, 1.0]], [["kv", b"k", 1, "a", 1]] * 1_025],
)
async def test_a_malformed_report_is_refused(autojump_clock: trio.testing.MockClock, uses: list[object]) -> None:
    async with open_nodes("a", hosts=hosts()) as (a,):
        with pytest.raises(InvalidRequest):
            await a.answer("touched", uses=uses)
