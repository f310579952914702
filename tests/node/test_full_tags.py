"""Tags that leave a node no space to announce its states are refused at once, or warned of. They never end it."""

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.codec import encode
from swimring.node.settings import check_settings
from swimring.swim import METADATA_LIMIT, Metadata
from tests.support.calls.stream_pairs import logged


def tags_leaving(free):
    size = len(encode(Metadata(services=("kv",), tags={"a": "x" * 256}).to_wire()))
    return {"a": "x" * (256 + METADATA_LIMIT - size - free)}


def counter():
    app = Service("kv")
    counts = app.own_keys(int)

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


@pytest.mark.loses_data_on_purpose
async def test_a_node_that_gets_state_later_goes_on_with_a_warning(cluster, caplog):
    [host] = await cluster.start(1, Service("kv"), tags=tags_leaving(0))
    async with host.node.own("job", int) as own:
        await own.checkpoint(1)
        await trio.sleep(1)
    assert any("holds states" in text for text in logged(caplog, "node.no_level"))
    assert host.node.me.status.active
