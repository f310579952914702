"""A leaving node stays for a member whose health check has withdrawn the service, if that member will return."""

import pytest
import trio

from swimring import NodeView, Request, Service

KEYS = range(10)


async def beside_a_withdrawn_node(cluster):
    """Return a withdrawn node, the node with all states, and their handler."""
    app = Service("texts")
    texts = app.own_keys(str, replicas=1)

    @app.on("append", once=False)
    async def append(request: Request, text: str) -> int:
        own = texts.of(request)
        own.state += text
        await own.checkpoint()
        return len(own.state)

    @app.health_check(every=1)
    async def is_well(node: NodeView) -> bool:
        return node.name != "n1"

    withdrawn, serving = await cluster.start(2, app)
    await trio.sleep(20)
    assert not withdrawn.node.me.metadata.services
    for key in KEYS:
        await serving.node.call(append, key, "x")
    return withdrawn, serving, append


async def test_a_drain_waits_until_the_withdrawn_node_has_the_states(cluster):
    withdrawn, serving, append = await beside_a_withdrawn_node(cluster)
    with cluster.latency(0.2, 0.2):
        await serving.drain()
    assert [await withdrawn.node.call(append, key, "x") for key in KEYS] == [2] * len(KEYS)


@pytest.mark.loses_data_on_purpose
@pytest.mark.parametrize("stays_away_by", ["cordon", "weight", "removal"])
async def test_a_drain_does_not_wait_for_a_withdrawn_node_that_stays_away(cluster, stays_away_by):
    withdrawn, serving, _ = await beside_a_withdrawn_node(cluster)
    if stays_away_by == "cordon":
        await withdrawn.node.cordon()
    elif stays_away_by == "weight":
        await withdrawn.node.update(weight=0)
    else:
        await withdrawn.node.remove_service("texts")
    with trio.fail_after(5):
        await serving.drain()
