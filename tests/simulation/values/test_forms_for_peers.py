"""Values travel as MessagePack, also through a tunnel, unless their stream can still move or they fit only as CBOR."""

from collections import defaultdict
from decimal import Decimal
from typing import Any

import pytest

from swimring import Channel, LocalProtocolError, Request, Service
from swimring.calls import outgoing
from swimring.codec import encode, pack
from swimring.mux import Limits, Session
from tests.simulation.membership import test_detours

app = Service("values")
WORD = "a telling word"
PACKED_WORD = pack(WORD)[1:]


@app.on("echo")
async def echo(request: Request, value: Any) -> Any:
    return value


@app.on("talk")
async def talk(channel: Channel[str, str]) -> None:
    async for word in channel:
        await channel.send(word)


@pytest.fixture
def received(monkeypatch):
    """The bytes that each node has received from each peer."""
    found = defaultdict(bytes)
    receive = Session.receive

    def note(self, data, *arguments, **options):
        if self.peer is not None:
            found[self.hello.node.name, self.peer.node.name] += data
        return receive(self, data, *arguments, **options)

    monkeypatch.setattr(Session, "receive", note)
    return found


async def test_the_ends_of_a_tunnel_send_each_other_messagepack(cluster, received):
    a, b, _ = await cluster.start(3, app, test_detours.app)
    await cluster.settled()
    with cluster.break_link(a, b):
        await test_detours.tunnel_between(cluster, a, b)
        for caller, target in (a, b), (b, a):
            assert await caller.node.peer(target.name).call(echo, None, WORD) == WORD
    assert received[b.name, a.name].count(PACKED_WORD) == 2


async def test_items_are_cbor_until_their_stream_cannot_move_to_another_peer(cluster, received):
    (owner,) = await cluster.start(1, app)
    (caller,) = await cluster.start(1)
    await cluster.settled()
    async with caller.node.open(talk, "k") as call:
        for _ in range(3):
            await call.send(WORD)
            assert await call.receive() == WORD
    assert received[owner.name, caller.name].count(encode(WORD)) == 1
    assert received[owner.name, caller.name].count(PACKED_WORD) == 2
    assert received[caller.name, owner.name].count(PACKED_WORD) == 3


async def test_a_value_fits_if_its_cbor_does(cluster):
    most = 2**16
    await cluster.start(1, app, limits=Limits(message=most))
    (caller,) = await cluster.start(1, limits=Limits(message=most))
    await cluster.settled()
    value = [b""] * (most - 100)
    assert len(pack(value)) > most
    assert await caller.node.call(echo, "k", value) == value
    with pytest.raises(LocalProtocolError, match=str(most)):
        await caller.node.call(echo, "k", value * 2)


def test_the_id_of_an_inner_call_is_a_hash_of_cbor_as_in_each_release():
    fields = {"price": Decimal("1.50"), "words": [WORD]}
    assert outgoing({"ns": "s", "cmd": "c", "key": "k", **fields}).encoded() == encode(fields)
