"""Health checks on nodes whose durable services leave too little metadata to mark all of them as unwell."""

import pytest
import trio

from swimring import NodeView, Service
from swimring._internal.version import PROTOCOL


def make_services(count, sick, *, checked):
    async def dependency_answers(node: NodeView) -> bool:
        return node.name not in sick

    services = [Service(f"service{number:03}") for number in range(count)]
    for service in services:
        service.own_keys(int, durable=True)
    for service in services[:checked]:
        service.health_check(every=2)(dependency_answers)
    return services


def offered_by(one):
    return set(one.node.me.metadata.services)


@pytest.mark.parametrize(("count", "checked"), [(17, 17), (18, 18), (21, 21), (24, 10), (27, 5), (30, 1)])
async def test_nodes_start_and_outlive_an_outage_of_what_they_all_check(cluster, count, checked):
    sick = set()
    first, second = await cluster.start(2, *make_services(count, sick, checked=checked))
    sick |= {first.name, second.name}
    for _ in range(20):
        await trio.sleep(1)
        assert len(offered_by(first) | offered_by(second)) == count
        assert first.node.me.metadata.serving_state.level == PROTOCOL
    sick.clear()
    await trio.sleep(20)
    for one in first, second:
        assert (len(offered_by(one)), one.node.me.metadata.tags) == (count, {})


async def test_a_sick_node_warns_withdraws_in_portions_and_returns_when_it_is_needed(cluster, caplog):
    ill, healthy = await cluster.start(2, *make_services(21, {"n1"}, checked=21))
    await trio.sleep(40)
    assert not offered_by(ill)
    assert "service.unmarked" in [getattr(record, "event", "") for record in caplog.records]
    await healthy.drain()
    await trio.sleep(10)
    assert len(offered_by(ill)) == 21
    incarnation = ill.node.me.incarnation
    await trio.sleep(20)
    assert ill.node.me.incarnation == incarnation, "a mark that does not fit causes no gossip"


async def test_such_a_node_can_remove_a_service(cluster):
    services = make_services(21, set(), checked=21)
    (one,) = await cluster.start(1, *services)
    await one.node.remove_service(services[0].name)
    assert len(offered_by(one)) == 20


async def test_such_a_node_can_update_its_metadata(cluster):
    (one,) = await cluster.start(1, *make_services(21, set(), checked=21))
    await one.node.update(weight=2, tags={"rack": "12"})
    await one.node.update(zone="north")
    metadata = one.node.me.metadata
    assert (metadata.weight, metadata.tags, metadata.zone) == (2, {"rack": "12"}, "north")
    assert (metadata.serving_state.level, metadata.serving_state.zoned) == (PROTOCOL, True)
