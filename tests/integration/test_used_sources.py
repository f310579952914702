"""No retry stores a cut file, with the sources that a simulation lacks: pipes, and generators read by a thread."""

import io
import os
import tarfile
import threading
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from swimring import CallError, ConnectionLost, LocalProtocolError, Request, Service, open_node
from swimring.client import connect_blocking
from tests.support.calls.stream_pairs import logged
from tests.support.system.windows_pipes import open_as_on_windows

SIZE = 2_000_000


def archive():
    """Return a service whose handler fails its first call after one chunk, in a way that swimring may retry."""
    app = Service("archive")
    calls = []

    @app.on("replace", idempotent=True)
    async def replace(request: Request) -> int:
        calls.append(request.key)
        size = 0
        async for chunk in request.streams["dump"]:
            size += len(chunk)
            if len(calls) == 1:
                raise ConnectionLost("the database is gone")
        return size

    return open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"]), replace


async def test_a_regular_file_is_read_again(tmp_path):
    opening, replace = archive()
    await trio.Path(tmp_path, "dump").write_bytes(bytes(SIZE))
    async with opening as node:
        assert await node.call(replace.with_streams(dump=tmp_path / "dump"), "k") == SIZE


@pytest.mark.skipif(not Path("/dev/fd").is_dir(), reason="pipes have no path here")
async def test_a_pipe_is_not_read_again():
    def write():
        with suppress(OSError), os.fdopen(writing, "wb") as pipe:
            pipe.write(bytes(SIZE))

    opening, replace = archive()
    reading, writing = os.pipe()
    writer = threading.Thread(target=write)
    writer.start()
    try:
        async with opening as node:
            with pytest.raises(ConnectionLost):
                await node.call(replace.with_streams(dump=Path(f"/dev/fd/{reading}")), "k")
    finally:
        os.close(reading)
        writer.join()


async def test_the_blocking_client_refuses_the_rest_of_a_generator_of_bytes():
    def upload_twice(address):
        upload = replace.with_streams(dump=(bytes(100_000) for _ in range(1_000)))
        with connect_blocking(address) as mesh:
            with pytest.raises(CallError):
                mesh.call(upload, "k")
            with pytest.raises(LocalProtocolError, match="make a new one"):
                mesh.call(upload, "k")

    opening, replace = archive()
    async with opening as node:
        await trio.to_thread.run_sync(upload_twice, node.me.address)


@pytest.mark.parametrize("rewinds", [False, True])
async def test_the_blocking_client_warns_of_the_rest_of_a_file_unless_it_was_rewound(rewinds, caplog):
    def upload_twice(address):
        file = io.BytesIO(b"a single line")
        with connect_blocking(address) as mesh:
            with pytest.raises(CallError):
                mesh.call(replace.with_streams(dump=file), "k")
            if rewinds:
                file.seek(0)
            return mesh.call(replace.with_streams(dump=file), "k")

    opening, replace = archive()
    async with opening as node:
        size = await trio.to_thread.run_sync(upload_twice, node.me.address)
    assert (size, len(logged(caplog, "source.resumed"))) == ((13, 0) if rewinds else (0, 1))


async def test_a_pipe_of_windows_does_not_pass_for_a_rewound_file(caplog):
    def upload_twice(address):
        reading, writing = os.pipe()
        os.write(writing, b"a single line")
        os.close(writing)
        with open_as_on_windows(reading) as pipe, connect_blocking(address) as mesh:
            with pytest.raises(CallError):
                mesh.call(replace.with_streams(dump=pipe), "k")
            return mesh.call(replace.with_streams(dump=pipe), "k")

    opening, replace = archive()
    async with opening as node:
        size = await trio.to_thread.run_sync(upload_twice, node.me.address)
    assert (size, len(logged(caplog, "source.resumed"))) == (0, 1)


async def test_a_member_of_a_streamed_archive_goes_on_with_a_warning(caplog):
    def upload_twice(address):
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as tar:
            entry = tarfile.TarInfo("dump")
            entry.size = 4
            tar.addfile(entry, io.BytesIO(b"line"))
        packed.seek(0)
        with tarfile.open(fileobj=packed, mode="r|") as tar, connect_blocking(address) as mesh:
            member = tar.extractfile(tar.next())  # its `seekable` raises `AttributeError`
            with pytest.raises(CallError):
                mesh.call(replace.with_streams(dump=member), "k")
            return mesh.call(replace.with_streams(dump=member), "k")

    opening, replace = archive()
    async with opening as node:
        size = await trio.to_thread.run_sync(upload_twice, node.me.address)
    assert (size, len(logged(caplog, "source.resumed"))) == (0, 1)
