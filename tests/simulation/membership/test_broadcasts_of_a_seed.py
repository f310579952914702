"""The node that all others join restarts alone. It loses no broadcast of its own, and gets no earlier ones."""

import trio

from swimring import open_node
from swimring.swim import broadcast_queue
from swimring.testing import open_simulated_network, run_simulation


def test_a_restarted_seed_sends_at_once_and_receives_nothing_old(seed, monkeypatch):
    monkeypatch.setattr(broadcast_queue, "REMEMBERED", 8)  # so that the cluster is old after a few broadcasts
    nodes, heard = {}, {}

    async def program(network, name, task_status):
        own = {"name": name, "advertise": f"{name}:7979", "join": [] if name == "a" else ["a:7979"]}
        alike = {"cluster": "shop", "listen": "0.0.0.0:7979", "profile": "lan", "insecure": True}
        async with open_node(network=network.at(name), host=network.host(name), **own, **alike) as node:
            nodes[name], heard[name] = node, []
            async with node.broadcasts() as broadcasts:
                task_status.started()
                async for broadcast in broadcasts:
                    heard[name].append(broadcast.name)

    async def scenario():
        async with open_simulated_network() as network:
            processes = {name: await network.run(name, program, network, name) for name in "abc"}
            for number in range(12):
                await nodes["c"].broadcast("old", number)
                await trio.sleep(1)
            processes["a"].crash()
            await trio.sleep(2)
            await processes["a"].restart()
            await nodes["a"].broadcast("hello", None)
            await trio.sleep(90)

    run_simulation(scenario, seed=seed)
    assert (heard["a"], heard["b"].count("hello"), heard["c"].count("hello")) == (["hello"], 1, 1)
