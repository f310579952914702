"""While a key opens, no call overtakes an earlier cast."""

import pytest
import trio

from swimring import Request, Service
from tests.support.state.between_keys import start


async def load_slowly(key) -> list[int]:
    await trio.sleep(1)
    return []


KINDS = {
    "durable": {"durable": True},
    "in memory": {"replicas": 1},
    "loaded": {"replicas": 0, "initial": load_slowly},
    "without turns": {"durable": True, "one_at_a_time": False},
}


@pytest.mark.parametrize("kind", KINDS)
async def test_a_sender_finds_its_casts_in_their_order(cluster, seed, kind):
    app = Service("devices")
    tracks = app.own_keys(list[int], **KINDS[kind])

    @app.on("report", once=False)
    async def report(request: Request, position: int) -> None:
        async with tracks.of(request).turn():
            tracks.of(request).state.append(position)

    @app.on("track", once=False)
    async def track(request: Request) -> list[int]:
        async with tracks.of(request).turn():
            return tracks.of(request).state

    node = await start(cluster, 2, app)
    for key in "abcdef":
        for position in range(10):
            await node.cast({"ns": "devices", "cmd": "report", "key": key, "position": position})
        assert await node.call(track, key) == list(range(10))


@pytest.mark.parametrize("order", ["expire enter open", "enter expire open"])
async def test_a_cast_waits_neither_for_an_expired_one_nor_for_an_earlier_handler(cluster, order):
    app = Service("doors")
    app.own_keys(list[int], initial=load_slowly, one_at_a_time=False, replicas=0)
    opened = trio.Event()
    ended = []

    @app.on("do")
    async def do(request: Request, what: str) -> None:
        if what == "open":
            opened.set()
        else:
            await opened.wait()
        ended.append(what)

    node = await start(cluster, 2, app)
    for what in order.split():
        limit = 0.3 if what == "expire" else 60
        await node.within(limit).cast({"ns": "doors", "cmd": "do", "key": "front", "what": what})
    await trio.sleep(5)
    assert ended == ["open", "enter"]
