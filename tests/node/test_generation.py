"""Lives in order: the generation of a node that keeps it on its disk, whatever its clock says."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import Request, Service
from swimring.errors import ConfigError, StoreError
from swimring.node import open_node
from swimring.testing import SimCluster, open_sim_cluster, run_simulation

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow

YEAR = 365 * 24 * 3600.0


async def test_a_generation_is_later_than_the_last_one_even_if_the_clock_was_set_back(tmp_path: Path) -> None:
    async with open_node(cluster="c", state=tmp_path) as node:
        first = node.me.generation
        assert (tmp_path / "swimring-generation").read_bytes() == b"%d" % first
    ahead = first + 1_000_000_000
    (tmp_path / "swimring-generation").write_bytes(b"%d" % ahead)
    async with open_node(cluster="c", state=str(tmp_path)) as node:
        assert node.me.generation == ahead + 1
    assert (tmp_path / "swimring-generation").read_bytes() == b"%d" % (ahead + 1)


async def test_an_unreadable_generation_stops_the_node_before_it_joins(tmp_path: Path) -> None:
    (tmp_path / "swimring-generation").write_bytes(b"what?")
    with pytest.raises(StoreError, match=re.escape("holds b'what?'")):
        async with open_node(cluster="c", state=tmp_path):
            raise AssertionError


async def test_a_node_without_state_has_no_files(tmp_path: Path) -> None:
    async with open_node(cluster="c") as node:
        with pytest.raises(ConfigError, match="state: not set"):
            node.store  # noqa: B018


def restart_with_the_clock_set_back(seed: int, *, data: bool, alone: bool) -> tuple[int, int]:
    """The generations of two lives, the second with a clock that is a year behind."""

    async def scenario(cluster: SimCluster) -> tuple[int, int]:
        first, *_ = await cluster.start(1 if alone else 3)
        await cluster.settled()
        before = first.node.me.generation
        first.crash()
        with cluster.clock_skew(-YEAR, first):
            await first.restart(data=data)
            await cluster.settled()
            return before, first.node.me.generation

    async def main() -> tuple[int, int]:
        async with open_sim_cluster() as cluster:
            return await scenario(cluster)

    return run_simulation(main, seed=seed)


def test_a_lone_node_reads_its_last_generation_from_its_disk(seed: int) -> None:
    before, after = restart_with_the_clock_set_back(seed, data=True, alone=True)
    assert after == before + 1


def test_a_node_without_its_disk_gets_its_last_generation_from_other_members(seed: int) -> None:
    before, after = restart_with_the_clock_set_back(seed, data=False, alone=False)
    assert after == before + 1
    before, after = restart_with_the_clock_set_back(seed, data=False, alone=True)
    assert after < before


def test_a_generation_from_other_members_is_written_to_the_disk(seed: int) -> None:
    async def main() -> None:
        async with open_sim_cluster() as cluster:
            first, *_ = await cluster.start(3)
            await cluster.settled()
            first.crash()
            with cluster.clock_skew(-YEAR, first):
                await first.restart(data=False)
                await cluster.settled()
            assert first.disk.content("swimring-generation") == b"%d" % first.node.me.generation

    run_simulation(main, seed=seed)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "away"), [("crash", 0), ("freeze", 0), ("freeze", 2), ("crash", 20)])
async def test_a_node_that_is_its_own_seed_joins_after_its_clock_was_set_back(cluster, end: str, away: float) -> None:
    app = Service("counts")
    counts = app.own_keys(int, durable=True)

    @app.on("add", once=True)
    async def add(request: Request) -> int:
        counts.of(request).state += 1
        return counts.of(request).state

    (first,) = await cluster.start(1, app, join=["n1:7979"], skew=3600)
    others = await cluster.start(2, app)
    await cluster.settled()
    before = first.node.me.generation
    getattr(first, end)()
    await trio.sleep(away)
    with cluster.clock_skew(-3600, first):
        await first.restart(data=False)
        await trio.sleep(30)
        await cluster.settled()
        for count, caller in enumerate([first, *others], 1):  # the others reach it, and it reaches them
            assert [await caller.node.within(5).call(add, key) for key in range(12)] == [count] * 12
    assert first.node.me.generation == before + 1
    assert first.disk.content("swimring-generation") == b"%d" % (before + 1)
