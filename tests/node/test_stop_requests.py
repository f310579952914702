"""How the code on a node learns that the node is to end."""

import signal
from collections.abc import AsyncIterator

import pytest
import trio

from swimring import Request, Service, open_node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_state", [False, True])
@pytest.mark.parametrize("cause", ["end of the block", "drain", "leave", "ask_to_drain"])
async def test_a_stream_can_end_in_good_order_when_its_node_drains(cluster, cause, has_state):
    app = Service("news")
    if has_state:
        app.own_keys(int, budget=5, replicas=0)

    @app.on("feed")
    async def feed(request: Request) -> AsyncIterator[str]:
        yield "hello"
        await request.node.wait_draining()
        yield "goodbye"

    await cluster.start(2, app)
    (reader,) = await cluster.start(1, Service("reader"))
    await cluster.settled()
    owner = cluster.owner_of("k", service="news")
    async with trio.open_nursery() as nursery, reader.node.open(feed, "k") as items:
        assert await anext(items) == "hello"
        with pytest.raises(trio.TooSlowError), trio.fail_after(5):
            await anext(items)
        if cause == "end of the block":
            nursery.start_soon(owner.drain)
        else:
            nursery.start_soon(getattr(owner.node, cause))
        assert [item async for item in items] == ["goodbye"]


def test_ctrl_c_while_waiting_for_a_stop_is_in_no_group():
    async def serve():
        async with open_node(cluster="interrupted", listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
            trio.lowlevel.current_trio_token().run_sync_soon(signal.raise_signal, signal.SIGINT)
            await node.wait_stop_asked()

    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs without it
    try:
        with pytest.raises(KeyboardInterrupt):
            trio.run(serve)
    finally:
        signal.signal(signal.SIGINT, before)
