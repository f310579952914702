"""An upload to a function in a `Reply` is stored, or its caller gets an error, or the node warns."""

import logging

import pytest
import trio

from swimring import CallError, Channel, Reply, Request, Service
from swimring.client import connect


class Imports:
    """A service that reads all rows, and then takes 3 s to commit them."""

    def __init__(self, *, reports="never", is_keyed=False):
        self.app = Service("imports")
        self.stored = []
        self.is_committing = trio.Event()
        self._reports = reports
        if is_keyed:
            self.app.own_keys(int, replicas=0)

        @self.app.on("upload")
        async def upload(request: Request) -> Reply[None]:
            return Reply(None, streams={"rows": self._store})

        self._upload = upload

    async def _store(self, stream):
        async with trio.open_nursery() as nursery:
            if self._reports == "while reading":
                nursery.start_soon(self._report, stream)
            rows = [row async for row in stream]
            nursery.cancel_scope.cancel()
        self.is_committing.set()
        if self._reports == "before the commit":
            await trio.sleep(0.1)
            await stream.send(b".")
        await trio.sleep(3)
        self.stored.append(b"".join(rows))

    async def _report(self, stream):
        await trio.sleep(1.5)
        await stream.send(b".")

    async def upload(self, *, waits):
        async with connect("n1:7979") as mesh, mesh.open(self._upload, "key") as call:
            stream = (await call.result()).streams["rows"]
            for row in b"a", b"b", b"c":
                await trio.sleep(1)
                await stream.send(row)
            if waits:
                await stream.send_eof()
                async for _progress in stream:
                    pass


def levels_of_cuts(caplog):
    return [record.levelname for record in caplog.records if getattr(record, "event", "") == "reply.cut_short"]


@pytest.mark.parametrize("reports", ["while reading", "before the commit"])
async def test_a_stopped_commit_is_logged_and_warns_once_for_its_handler(cluster, caplog, reports):
    caplog.set_level(logging.INFO, "swimring.rpc")
    imports = Imports(reports=reports)
    await cluster.start(1, imports.app)
    for _ in range(2):
        await imports.upload(waits=False)
    await trio.sleep(5)
    assert (imports.stored, levels_of_cuts(caplog)) == ([], ["WARNING", "INFO"])


@pytest.mark.parametrize("is_keyed", [False, True])
async def test_a_drain_that_stops_a_commit_warns(cluster, caplog, is_keyed):
    imports = Imports(is_keyed=is_keyed)
    [owner] = await cluster.start(1, imports.app)
    await imports.upload(waits=False)
    await owner.drain()
    assert (imports.stored, levels_of_cuts(caplog)) == ([], ["WARNING"])


@pytest.mark.parametrize("reports", ["never", "while reading", "before the commit"])
async def test_an_uploader_that_reads_to_the_end_finds_its_rows_stored(cluster, caplog, reports):
    imports = Imports(reports=reports)
    await cluster.start(1, imports.app)
    await imports.upload(waits=True)
    assert (imports.stored, levels_of_cuts(caplog)) == ([b"abc"], [])


@pytest.mark.parametrize("is_keyed", [False, True])
async def test_an_uploader_that_reads_to_the_end_knows_whether_a_drain_has_stopped_the_commit(cluster, is_keyed):
    async def drain():
        await imports.is_committing.wait()
        await owner.drain()

    imports = Imports(is_keyed=is_keyed)
    [owner] = await cluster.start(1, imports.app)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(drain)
        try:
            await imports.upload(waits=True)
            expected = [b"abc"]
        except CallError:
            expected = []
    assert imports.stored == expected


async def test_a_channel_and_a_function_that_returns_at_its_inputs_end_do_not_outlive_their_caller(cluster, caplog):
    app = Service("chat")
    members = []

    async def stay():
        members.append("member")
        try:
            await trio.sleep_forever()
        finally:
            members.pop()

    async def stay_while_reading(stream):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stay)
            async for _line in stream:
                pass
            nursery.cancel_scope.cancel()

    @app.on("by_reply")
    async def by_reply(request: Request) -> Reply[None]:
        return Reply(None, streams={"lines": stay_while_reading})

    @app.on("by_channel")
    async def by_channel(channel: Channel[str, str]) -> None:
        await stay()

    await cluster.start(1, app)
    async with connect("n1:7979") as mesh:
        async with mesh.open(by_reply, "room") as call, mesh.open(by_channel, "room") as channel:
            await (await call.result()).streams["lines"].send(b"hello")
            await channel.send("hello")
            await trio.sleep(1)
            assert len(members) == 2
        await trio.sleep(0.1)
        assert (members, levels_of_cuts(caplog)) == ([], [])
