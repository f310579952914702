"""Without zones, the replica of a key is on another host than its owner."""

from contextlib import AsyncExitStack
from dataclasses import replace

import trio

from swimring import Address, open_node
from swimring.calls.balancing.rings import Rings
from swimring.recipes import KeyValue
from swimring.swim import Metadata, ServingState
from swimring.testing import open_simulated_network, run_simulation
from tests.support.membership.member_table import member

VALUES = {f"k{number}": number for number in range(40)}


def test_the_loss_of_a_machine_with_several_workers_loses_no_key(seed):
    store, nodes = KeyValue("kv", int, replicas=1), {}

    async def run_workers(host, task_status):
        async with AsyncExitStack() as stack:
            for port in 7001, 7002:
                own = {"name": f"{host}{port}", "listen": f"0.0.0.0:{port}", "advertise": f"{host}:{port}"}
                alike = {"join": ["a:7001"], "expect": 1, "gradual": False, "profile": "lan", "insecure": True}
                opening = open_node(store, network=network.at(host), host=network.host(host), **own, **alike)
                nodes[host] = await stack.enter_async_context(opening)
            task_status.started()
            await trio.sleep_forever()

    async def scenario():
        nonlocal network
        async with open_simulated_network() as network:
            machines = {host: await network.run(host, run_workers, host) for host in "abc"}
            await trio.sleep(10)
            await store.put_many(nodes["a"], VALUES)
            machines["b"].crash()
            await trio.sleep(30)
            return await store.get_many(nodes["a"], VALUES)

    network = None
    assert run_simulation(scenario, seed=seed) == VALUES


def zones_of(*hosts, levels=(16, 16, 16), zones=("", "", "")):
    members = {}
    for port, (host, level, zone) in enumerate(zip(hosts, levels, zones, strict=True), 1):
        state = ServingState(level=level, zoned=bool(zone))
        metadata = Metadata(services=("kv",), zone=zone).with_serving_state(state)
        members[f"n{port}"] = replace(member(f"n{port}"), address=Address(host, port), metadata=metadata)
    rings = Rings("shop", 8, clock=lambda: 0.0)
    rings._follow(members)
    return "".join(rings.ring("kv").zones.values())


def test_hosts_count_only_if_one_is_shared_no_zones_apply_and_all_members_tell_them_apart():
    assert zones_of("a", "a", "b") == zones_of("a", "a", "b", zones=("x", "y", "")) == "aab"
    assert zones_of("a", "a", "b", zones="xyy") == "xyy"
    assert zones_of("a", "a", "b", zones="xxx") == "aab"  # also after the loss of the other zone
    assert zones_of("a", "a", "b", zones="xxx", levels=(16, 0, 16)) == ""
    assert zones_of("a", "b", "c") == zones_of("a", "a", "a") == zones_of("a", "a", "b", levels=(16, 0, 16)) == ""
