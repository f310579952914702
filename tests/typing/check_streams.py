"""`as_trio` and `receive` as mypy --strict and pyright strict see them. Checked, not run; see check_service.py."""
# pyright: reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

from typing import TYPE_CHECKING, assert_type

import trio

from swimring import as_trio

from .check_node import Line, chat, follow, live

if TYPE_CHECKING:
    import ssl

    from swimring import Channel, Node, Request
    from swimring.service import ChannelEndpoint


async def pump(source: trio.abc.ReceiveChannel[Line], sink: trio.abc.SendChannel[Line]) -> None:
    await sink.send(await source.receive())


async def in_a_handler(request: Request, channel: Channel[Line, str], context: ssl.SSLContext) -> None:
    stream = request.streams["pipe"]
    assert_type(trio.SSLStream(as_trio(stream), context).transport_stream, trio.abc.HalfCloseableStream)
    assert_type(await stream.objects(Line).receive(), Line)
    assert_type(await channel.receive(), Line)
    await pump(as_trio(channel), as_trio(stream.objects(Line)))
    async with as_trio(channel) as view:
        assert_type(await view.receive(), Line)
        await view.send("text")
        await view.send(5)  # type: ignore[arg-type]
        await view.send_eof()


async def in_a_caller(node: Node) -> None:
    async with node.open(chat, "k", "topic") as call, node.open(live, "k") as items, node.follow(live, "k") as followed:
        assert_type(await call.receive(), str)
        assert_type(await as_trio(call).receive(), str)
        assert_type(await items.receive(), Line)
        assert_type(await followed.receive(), Line)
        assert_type(as_trio(items), trio.abc.ReceiveChannel[Line])
        await pump(as_trio(followed), as_trio(call))
    async with node.open(follow, "k", 1) as plain:
        as_trio(plain)  # type: ignore[call-overload]


def with_any_result(endpoint: ChannelEndpoint[[], str, str, int]) -> ChannelEndpoint[[], str, str, object]:
    return endpoint
