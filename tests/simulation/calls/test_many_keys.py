"""One handler is called for many keys."""

from __future__ import annotations

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.testing import run_simulation
from tests.support.simulation.settled_cluster import settled_cluster

KEYS = [f"k{number}" for number in range(200)]


@pytest.mark.costly
def test_each_key_has_its_outcome_while_nodes_crash_drain_and_join(seed: int) -> None:
    app = Service("s")
    counts = app.own_keys(int, replicas=2)

    @app.on("add", once=True, cancellable=True)
    async def add(request: Request, by: int) -> int:
        await trio.sleep(0.2)
        if request.key == "k7":
            raise ValueError("not this one")
        counts.of(request).state += by
        return counts.of(request).state

    async def scenario() -> None:
        async with settled_cluster(4, app) as (cluster, nodes):

            async def move_keys() -> None:
                await trio.sleep(0.5)
                nodes[1].crash()
                await nodes[2].drain()
                await cluster.start(1, app)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(move_keys)
                results = await nodes[0].node.at_once(8).call_many(add, [*KEYS, *KEYS], by=3)
            assert list(results) == KEYS
            with pytest.raises(ValueError, match="not this one"):
                _ = results.pop("k7").value
            assert {(result.value, result.error) for result in results.values()} == {(3, None)}

    run_simulation(scenario, seed=seed)


def test_the_calls_are_bounded_and_end_with_their_scope() -> None:
    app, running = Service("s"), set()

    @app.on("wait")
    async def wait(request: Request) -> None:
        running.add(request.key)
        try:
            await trio.sleep_forever()
        finally:
            running.remove(request.key)

    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes):
            node = nodes[0].node
            for caller, most in ((node, 64), (node.at_once(5), 5)):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(caller.call_many, wait, KEYS)
                    await trio.sleep(1)
                    assert len(running) == most
                    nursery.cancel_scope.cancel()
                assert not running
            assert await node.call_many(wait, []) == {}
            with pytest.raises(ConfigError, match="keys"):
                await node.call_many(wait, "k1")
            with pytest.raises(ConfigError, match="1 or more"):
                node.at_once(0)

    run_simulation(scenario, seed=1)
