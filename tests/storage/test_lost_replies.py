"""A node starts whichever reply of its database is lost."""

import itertools
from contextlib import suppress
from dataclasses import dataclass

import pytest
import trio

from swimring import open_node
from swimring.recipes import KeyValue
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow


@dataclass
class Item:
    name: str


class LossyLink:
    """Ends the connection in the place of one reply."""

    def __init__(self, postgres):
        self._socket = postgres.folder / ".s.PGSQL.5432"
        self.replies_left = -1

    async def relay(self, node):
        async def pass_on(source, target):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    self.replies_left -= source is server
                    if source is server and self.replies_left == 0:
                        break
                    await target.send_all(data)
            nursery.cancel_scope.cancel()

        async with await trio.open_unix_socket(self._socket) as server, trio.open_nursery() as nursery:
            nursery.start_soon(pass_on, node, server)
            nursery.start_soon(pass_on, server, node)


async def test_a_node_starts_although_any_one_reply_is_lost(postgres):
    store, link = KeyValue("prices", int, durable=True, forget_after=3600), LossyLink(postgres)
    services = store, KeyValue("items", Item, durable=True)  # the fields of a class are read, too
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    url = f"postgresql://postgres@127.0.0.1:{port}/{postgres.new_database()}?sslmode=disable&gssencmode=disable"
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, link.relay, [listener])
        for lost in itertools.count(1):
            link.replies_left = lost
            with trio.fail_after(HANGS):
                async with open_node(*services, listen="127.0.0.1:0", join=["127.0.0.1:1"], storage=url) as node:
                    has_lost_one, link.replies_left = link.replies_left <= 0, -1
                    assert await store.add(node, "starts") == lost
                    node.hurry()
            if not has_lost_one:
                break
        nursery.cancel_scope.cancel()
    assert lost > 10
