"""Tags that leave a node no space to announce its states are refused at once, and never end it."""

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.codec import encode
from swimring.node.settings import check_settings
from swimring.swim import Metadata
from swimring.swim.member import METADATA_LIMIT
from tests.support.calls.stream_pairs import logged


def tags_leaving(free):
    size = len(encode(Metadata(services=("kv",), tags={"a": "x" * 256}).to_wire()))
    return {"a": "x" * (256 + METADATA_LIMIT - size - free)}


def counter(name="kv"):
    app = Service(name)
    counts = app.own_keys(int, replicas=0)

    @app.on("add", once=True)
    async def add(request: Request) -> int:
        counts.of(request).state += 1
        return counts.of(request).state

    return app, add


async def test_a_node_with_state_refuses_tags_that_leave_fewer_than_7_bytes(cluster):
    app, add = counter()
    with pytest.raises(ConfigError, match="needs 7"):
        check_settings((app,), tags=tags_leaving(6), gradual=False)
    [host] = await cluster.start(1, app)
    with pytest.raises(ConfigError, match="needs 7"):
        await host.node.update(tags=tags_leaving(6))
    await host.node.update(tags=tags_leaving(7))
    await host.node.call(add, "k")
    await trio.sleep(1)
    assert host.node.me.metadata.serving_state.stateful


async def test_a_node_with_full_tags_may_own_a_key_but_stores_no_state(cluster):
    [host] = await cluster.start(1, Service("kv"), tags=tags_leaving(0))
    async with host.node.own("job", int) as own:
        with pytest.raises(ConfigError, match="needs 7"):
            await own.checkpoint(1)
        await host.node.update(tags=tags_leaving(7))
        await own.checkpoint(1)
        await trio.sleep(1)
    assert host.node.me.metadata.serving_state.stateful
    with pytest.raises(ConfigError, match="at most 512 bytes"):
        await host.node.update(tags=tags_leaving(6))


async def test_a_service_that_is_added_leaves_the_space_for_states(cluster):
    name_size = len(encode("more"))
    app, _ = counter("more")
    [host] = await cluster.start(1, Service("kv"), tags=tags_leaving(name_size + 6))
    with pytest.raises(ConfigError, match="needs 7"):
        await host.node.add_service(app)
    assert host.node.service("more") is None
    await host.node.update(tags=tags_leaving(name_size + 7))
    await host.node.add_service(app)
    with pytest.raises(ConfigError, match="needs 7"):
        await host.node.update(tags=tags_leaving(name_size + 6))
    with pytest.raises(ConfigError, match="needs 7"):
        await host.node.add_service(Service("x"))


async def test_a_node_with_full_tags_that_is_sent_a_copy_goes_on_with_a_warning(cluster, caplog):
    [writer] = await cluster.start(1, Service("kv"))
    [full] = await cluster.start(1, Service("kv"), tags=tags_leaving(0))
    await cluster.settled()
    key = next(key for key in map(str, range(99)) if cluster.owner_of(key, service="kv") is writer)
    async with writer.node.own(key, int, replicas=1) as own:
        await own.checkpoint(1)
        await trio.sleep(1)
    assert any("holds states" in text for text in logged(caplog, "node.no_level"))
    assert full.node.me.status.active
