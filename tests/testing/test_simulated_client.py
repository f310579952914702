"""A client in a simulation draws its name and its choices from the seed."""

import pytest
import trio

from swimring import Request, Service
from swimring.client import connect
from swimring.testing import open_sim_cluster, run_simulation

pytestmark = pytest.mark.slow

app = Service("shop")


@app.on("who")
async def who(request: Request) -> tuple[str, str]:
    return request.peer, request.node.name


def test_a_client_repeats_by_the_seed_and_has_a_new_name_after_a_restart():
    async def scenario():
        answers = []

        async def web():
            async with connect("n1:7979") as mesh:
                answers.extend([await mesh.call(who) for _ in range(3)])
                await trio.sleep_forever()

        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            await cluster.settled()
            process = await cluster.run("web", web)
            await trio.sleep(1)
            process.crash()
            await process.restart()
            await trio.sleep(1)
            return answers, cluster.network.trace.digest

    answers, digest = run_simulation(scenario, seed=1)
    assert run_simulation(scenario, seed=1) == (answers, digest)
    assert len({client for client, _node in answers}) == 2
