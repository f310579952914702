"""Tests with `cluster` beside the tools of ordinary tests: temporary folders, fakes, frozen clocks and Hypothesis."""

import sqlite3
from contextlib import closing

import pytest
import trio

from swimring import Request, Service

app = Service("files")


@app.on("upload")
async def upload(request: Request) -> bytes:
    return b"".join([piece async for piece in request.streams["file"]])


async def test_tmp_path_takes_files_and_a_database_and_can_be_uploaded_from(cluster, tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.execute("CREATE TABLE orders (id)")
    await trio.Path(tmp_path, "menu").write_bytes(b"tea")
    [one] = await cluster.start(1, app)
    assert await one.node.request({"ns": "files", "cmd": "upload"}, streams={"file": tmp_path / "menu"}) == b"tea"
