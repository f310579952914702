"""A read behaves as usual although a part of what it needs arrives late."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import trio

from swimring import Channel, Request, Service
from swimring.calls.routing.followed_stream import FollowedStream
from swimring.mux import Limits

app = Service("late")


@app.error
@dataclass
class Rejected(Exception):
    report: bytes


@app.on("reject")
async def reject(channel: Channel[int, int]) -> None:
    await channel.send(1)
    raise Rejected(bytes(60_000))


@app.on("count")
async def count(request: Request) -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


async def test_the_end_of_a_channel_does_not_overtake_an_error_of_several_frames(cluster):
    await cluster.start(1, app)
    [caller] = await cluster.start(1, limits=Limits(frame_body=16_384))
    await cluster.settled()
    with cluster.bandwidth(300_000):
        async with caller.node.open(reject, "k") as channel:
            assert await anext(channel) == 1
            with pytest.raises(Rejected):
                await anext(channel, None)


async def test_a_follower_can_be_cancelled_again_after_it_has_waited_for_a_version(cluster, monkeypatch):
    await cluster.start(1, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    async with caller.node.follow(count, "k") as numbers:
        with monkeypatch.context() as late_version, trio.move_on_after(1):
            late_version.setattr(FollowedStream, "_read_version", lambda _: trio.Event().wait())
            await anext(numbers)
        with trio.move_on_after(0) as scope:
            await anext(numbers)
        assert scope.cancelled_caught
        assert await anext(numbers) == 1
