"""Tasks, and the calls of a `NodeView` and its peers, as mypy and pyright see them. Checked, not run."""

# pyright: reportUnnecessaryTypeIgnoreComment=true

from collections.abc import AsyncIterator
from typing import assert_type

import trio

from swimring import Caller, Channel, Node, NodeView, Reply, Request, Service, as_trio
from swimring.client import Mesh

app = Service("typed")


@app.on("count")
async def count(request: Request, stop: int) -> AsyncIterator[int]:
    yield stop
    assert_type(await request.node.wait_draining(), None)


@app.on("lengths")
async def lengths(channel: Channel[str, int]) -> float:
    return 0.0


@app.on("upload")
async def upload(request: Request) -> int:
    return 0


@app.on("download")
async def download(request: Request) -> Reply[str]:
    return Reply("name", {"file": b"content"})


@app.task
async def uses_every_kind_of_call(node: NodeView) -> int:
    async with node.open(count, "k", 3) as items:
        assert_type(await items.receive(), int)
        assert_type(as_trio(items), trio.abc.ReceiveChannel[int])
    async with node.follow(count, "k", 3) as followed:
        assert_type(await as_trio(followed).receive(), int)
    async with node.peer("n1").open(lengths) as channel:
        await as_trio(channel).send("word")
        assert_type(await channel.receive(), int)
        assert_type(await channel.result(), float)
    async with node.peer("n1").within(2).open(upload.with_streams(file=None)) as call:
        await as_trio(call.streams["file"]).send_all(b"content")
        assert_type(await call.result(), int)
    async with node.open(download) as answered:
        assert_type(await answered.result(), Reply[str])
    node.peer("n1").open(count, None, "three")  # type: ignore[call-overload]
    return await node.call(upload.with_streams(file=b"content"))


async def a_task_stays_the_function_that_it_was(node: Node) -> None:
    assert_type(await uses_every_kind_of_call(node), int)
    app.task(trio.sleep_forever)  # type: ignore[type-var]


def views_and_peers_are_callers(node: NodeView) -> list[Caller]:
    return [node, node.peer("n1"), node.within(2)]


async def a_client_has_the_same_types(mesh: Mesh) -> None:
    async with mesh.open(lengths) as channel:
        assert_type(await as_trio(channel).receive(), int)
    as_trio(mesh)  # type: ignore[call-overload]
