"""A download's block confirms the state that it has left, even if another call has written that state."""

from contextlib import suppress

import pytest
import trio

from swimring import CallError, Reply, Request, Service, StreamReset
from tests.support.simulation.quick_profile import QUICK


class Photo:
    """One durable key with a set of tags. Its download sends a piece, and then awaits ``finish(own, stream)``."""

    def __init__(self, finish, *, shared=False):
        app = self.app = Service("photos")
        app.own_keys(set[str], durable=True)

        @app.on("tag", once=False)
        async def tag(request: Request, name: str) -> None:
            request.own.state.add(name)

        @app.on("read", shared=True, idempotent=True)
        async def read(request: Request) -> set[str]:
            return request.own.state

        @app.on("download", shared=shared)
        async def download(request: Request) -> Reply[None]:
            async def give(stream):
                assert "new" in request.own.view
                await stream.send(b"photo")
                await finish(request.own, stream)

            return Reply(None, streams={"data": give})

        self.tag, self.read, self.download = tag, read, download

    async def start(self, cluster):
        [self.member] = await cluster.start(1, self.app, profile=QUICK, points=8)
        await self.member.node.call(self.tag, "k", "new")

    async def saved(self):
        return await self.member.node.call(self.read, "k")

    async def download_in_outage(self, cluster, seconds, *, has_writer=True):
        """Return whether the download ends well, while the save of the tag "seen" waits for the database."""

        async def write_in_outage():
            with cluster.storage_away(), trio.move_on_after(seconds):
                if has_writer:
                    with suppress(CallError):
                        await self.member.node.call(self.tag, "k", "seen")
                await trio.sleep_forever()

        await self.start(cluster)
        async with trio.open_nursery() as nursery:
            with suppress(StreamReset):
                async with self.member.node.open(self.download, "k") as call:
                    stream = (await call.result()).streams["data"]
                    nursery.start_soon(write_in_outage)
                    assert [piece async for piece in stream] == [b"photo"]
                return True
        return False


@pytest.mark.parametrize(("shared", "has_writer", "outage"), [(True, True, 8), (False, False, 8), (False, True, 3)])
async def test_a_download_outlasts_an_outage_unless_it_waits_for_a_save_that_fails(cluster, shared, has_writer, outage):
    async def take_a_second(_own, _stream):
        await trio.sleep(1)

    photo = Photo(take_a_second, shared=shared)
    assert await photo.download_in_outage(cluster, outage, has_writer=has_writer)


async def test_a_download_that_repeats_the_change_of_a_failing_save_is_not_confirmed(cluster):
    async def mark_as_seen(own, _stream):
        await trio.sleep(1)
        async with own.turn():
            own.state.add("seen")  # no other bytes: it looks like a block that only reads

    photo = Photo(mark_as_seen)
    is_confirmed = await photo.download_in_outage(cluster, 8)
    assert (is_confirmed, await photo.saved()) == (False, {"new"})


async def test_a_function_that_ends_its_stream_amid_a_change_gets_its_input_and_saves_no_half(cluster):
    async def replace_tags(own, stream):
        async with own.turn():
            own.state.clear()
            await stream.send_eof()
            async for piece in stream:
                own.state.add(bytes(piece).decode())

    photo = Photo(replace_tags)
    await photo.start(cluster)
    async with photo.member.node.open(photo.download, "k") as call:
        stream = (await call.result()).streams["data"]
        with trio.fail_after(1):
            assert [piece async for piece in stream] == [b"photo"]
        assert await photo.saved() == {"new"}
        await stream.send(b"cat")
        await stream.send_eof()
        await trio.sleep(1)
    assert await photo.saved() == {"cat"}
