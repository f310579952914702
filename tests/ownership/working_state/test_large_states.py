"""Large states in a node. `tests/codec/test_snapshots.py` compares their pieces with the whole encoding."""

from dataclasses import dataclass, field

import pytest
import trio

from swimring import Request, Service
from swimring.codec.snapshots.snapshot import Snapshot
from swimring.testing import open_sim_cluster, run_simulation


@dataclass
class Seat:
    holder: str = ""


@dataclass
class Hall:
    seats: dict[int, Seat] = field(default_factory=lambda: {number: Seat() for number in range(1000)})


class Taken(Exception):
    pass


app = Service("halls", errors=[Taken])
halls = app.own_keys(Hall, durable=True)


@app.on("hold", once=True)
async def hold(request: Request, holder: str, numbers: list[int]) -> None:
    for number in numbers:
        seat = halls.of(request).state.seats[number]
        if seat.holder:
            raise Taken
        seat.holder = holder


@app.on("holders", idempotent=True, shared=True)
async def holders(request: Request) -> dict[int, str]:
    return {number: seat.holder for number, seat in halls.of(request).view.seats.items() if seat.holder}


async def hold_some(cluster):
    (started,) = await cluster.start(1, app)
    for number in range(3):
        await started.node.call(hold, "hall", "ada", [number * 400])
        with pytest.raises(Taken):
            await started.node.call(hold, "hall", "bob", [7, 999, 0])
    await started.node.call(hold, "hall", "cy", [7])
    await started.node.call(hold, "hall", "cy", [8])
    assert await started.node.call(holders, "hall") == {0: "ada", 7: "cy", 8: "cy", 400: "ada", 800: "ada"}


@pytest.mark.slow
async def test_changes_of_single_items_are_stored_and_those_of_failed_calls_are_not(cluster):
    await hold_some(cluster)


@pytest.mark.slow
def test_a_simulation_fails_if_a_snapshot_misses_a_change(monkeypatch):
    async def scenario():
        async with open_sim_cluster() as cluster:
            await hold_some(cluster)

    monkeypatch.setattr(Snapshot, "stands", lambda _snapshot: True)
    failure = pytest.RaisesExc(AssertionError, match="a change of a large state was missed")
    with pytest.RaisesGroup(failure, flatten_subgroups=True, allow_unwrapped=True):
        run_simulation(scenario, seed=0)


@pytest.mark.slow
async def test_the_memory_of_open_keys_counts_the_pieces_of_a_state(cluster):
    (started,) = await cluster.start(1, app)

    def counted():
        return started.node.ownership_statistics().storage.open_bytes

    await started.node.call(hold, "hall", "ada", [0])
    unchanged = counted()
    await started.node.call(hold, "hall", "ada", [1])
    assert 30_000 < counted() - unchanged < 100_000
    await trio.sleep(400)
    assert counted() == 0
