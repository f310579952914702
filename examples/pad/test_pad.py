"""Editors converge, and lose nothing, whatever the seed breaks: `pytest examples/pad --swimring-seeds 100`."""

import itertools
from typing import Any
from urllib.parse import quote

import pycrdt as y
import pytest
import trio
import trio_websocket as websockets

from examples.pad import pads
from examples.pad.web import web
from swimring.testing import Cluster

MAX_SIZE = 16 * 2**20


class Editor:
    """Does what y-websocket does: it connects to any node, exchanges what each side lacks, and sends its edits."""

    def __init__(self, cluster: Cluster, number: int, name: str = "notes") -> None:
        self.cluster = cluster
        self.path = f"/pads/{quote(name)}"
        self.doc: y.Doc[Any] = y.Doc(client_id=number)
        self.text = self.doc.get("text", type=y.Text)
        self.outbox, self.unsent = trio.open_memory_channel[bytes](1_000)
        self.changed = trio.Event()
        self.sockets: list[websockets.WebSocketConnection] = []
        self.cursors = y.Awareness(self.doc)
        self.cursors.observe(self.send_cursors)
        self.cursor_messages = 0

    def send_cursors(self, kind: str, event: tuple[dict[str, list[int]], object]) -> None:
        """Send each cursor that is new to this editor, even if it came from the server."""
        if kind == "update":
            ids = [*itertools.chain(*event[0].values())]
            self.outbox.send_nowait(y.create_awareness_message(self.cursors.encode_awareness_update(ids)))

    def was_dismissed(self) -> bool:
        """Return whether the pad has closed a socket on purpose. A crash or a move gives another code."""
        return any(socket.closed and socket.closed.code == 1000 for socket in self.sockets)

    def type(self, text: str) -> None:
        before = self.doc.get_state()
        self.text.insert(0, text)
        self.outbox.send_nowait(y.create_update_message(self.doc.get_update(before)))

    async def wait_for(self, length: int) -> str:
        with trio.fail_after(120):
            while len(self.text) < length:
                self.changed = trio.Event()
                await self.changed.wait()
        return str(self.text)

    async def run(self) -> None:
        for node in itertools.islice(itertools.cycle(self.cluster.nodes), self.doc.client_id, None):
            try:
                await self.connect(*node.web_address.split(":"))
            except* OSError, trio.TooSlowError, websockets.HandshakeError, websockets.ConnectionClosed:
                await trio.sleep(0.5)

    async def connect(self, host: str, port: str) -> None:
        async def write() -> None:
            await socket.send_message(y.create_sync_message(self.doc))
            async for message in self.unsent:
                await socket.send_message(message)

        with trio.fail_after(10):
            stream = await trio.open_tcp_stream(host, int(port))
        async with stream, trio.open_nursery() as nursery:
            with trio.fail_after(10):
                socket = await websockets.wrap_client_stream(
                    nursery, stream, host, self.path, max_message_size=MAX_SIZE
                )
            self.sockets.append(socket)
            nursery.start_soon(write)
            while True:
                with trio.fail_after(30):
                    message = await socket.get_message()
                assert isinstance(message, bytes)
                if message[0] == y.YMessageType.AWARENESS:
                    self.cursor_messages += 1
                    self.cursors.apply_awareness_update(y.read_message(message[1:]), None)
                elif answer := y.handle_sync_message(message[1:], self.doc):
                    self.outbox.send_nowait(answer)
                self.changed.set()


async def start(cluster: Cluster, nursery: trio.Nursery, editors: int) -> list[Editor]:
    await cluster.start(3, pads.app, web=web, websocket_max_size=MAX_SIZE, websocket_timeout=60)
    await cluster.settled()
    started = [Editor(cluster, number) for number in range(1, editors + 1)]
    for editor in started:
        nursery.start_soon(editor.run)
    return started


async def check_after_a_power_cut(cluster: Cluster, expected: str) -> None:
    await cluster.power_cut()
    newcomer = Editor(cluster, 99)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(newcomer.run)
        assert await newcomer.wait_for(len(expected)) == expected
        nursery.cancel_scope.cancel()


async def test_editors_converge_under_random_faults(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pads, "COMPACT_AFTER", 7)
    words = [f"{number:03}" for number in range(40)]
    async with trio.open_nursery() as nursery:
        editors = await start(cluster, nursery, 3)
        async with trio.open_nursery() as faults:
            faults.start_soon(cluster.random_faults, 20)
            for number, word in enumerate(words):
                editors[number % 3].type(f"{word} ")
                await trio.sleep(0.5)
        [text] = {await editor.wait_for(4 * len(words)) for editor in editors}
        nursery.cancel_scope.cancel()
    assert sorted(text.split()) == words
    await check_after_a_power_cut(cluster, text)


async def test_a_large_paste_is_saved_before_a_second_editor_sees_it(cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        writer, reader = await start(cluster, nursery, 2)
        await trio.sleep(1)
        with cluster.slow_storage(0.2):
            writer.type(1_000_000 * "lorem")
            text = await reader.wait_for(5_000_000)
        nursery.cancel_scope.cancel()
    await check_after_a_power_cut(cluster, text)


async def test_a_bad_message_closes_only_its_own_socket(cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        faulty, other = await start(cluster, nursery, 2)
        with trio.fail_after(120):
            while not faulty.was_dismissed():  # a fault may lose the message
                faulty.outbox.send_nowait(y.create_update_message(b"no update"))
                await trio.sleep(2)
        faulty.type("tea")
        assert await other.wait_for(3) == "tea"
        assert not other.was_dismissed()
        nursery.cancel_scope.cancel()


async def test_each_editor_gets_a_cursor_once_until_its_editor_leaves(cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        others = await start(cluster, nursery, 3)
        mover = Editor(cluster, 9)
        async with trio.open_nursery() as visit:
            visit.start_soon(mover.run)
            await trio.sleep(1)
            for count in 2, 3:  # the first message was part of the greeting. A cursor that rests is renewed
                mover.cursors.set_local_state({"line": 7})
                await trio.sleep(1)
                for editor in mover, *others:
                    assert (editor.cursor_messages, editor.cursors.states[9]) == (count, {"line": 7})
            visit.cancel_scope.cancel()
        await trio.sleep(1)
        for editor in others:
            assert (editor.cursor_messages, editor.cursors.states.get(9)) == (4, None)
        nursery.cancel_scope.cancel()


async def test_each_name_is_a_document_of_its_own(cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        await start(cluster, nursery, 0)
        for number, name in enumerate(["team", "team/notes", "team/", "Café 1", "", "long" * 500]):
            writer, reader = Editor(cluster, 1, name), Editor(cluster, 2, name)
            nursery.start_soon(writer.run)
            nursery.start_soon(reader.run)
            writer.type(str(number))
            assert await reader.wait_for(1) == str(number)
        nursery.cancel_scope.cancel()


async def test_an_edit_that_overtakes_its_predecessor_is_saved(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tabs of a browser also pass edits to each other, and each has its own socket."""
    monkeypatch.setattr(pads, "COMPACT_AFTER", 2)
    offline = Editor(cluster, 50)
    offline.type("pot")
    offline.type("tea")
    first, second = offline.unsent.receive_nowait(), offline.unsent.receive_nowait()
    async with trio.open_nursery() as nursery:
        [tab] = await start(cluster, nursery, 1)
        await trio.sleep(1)
        tab.outbox.send_nowait(second)
        for letter in "ab":
            await trio.sleep(1)
            tab.type(letter)
        latecomer = Editor(cluster, 2)
        nursery.start_soon(latecomer.run)
        await trio.sleep(1)
        tab.outbox.send_nowait(first)
        text = await latecomer.wait_for(8)
        nursery.cancel_scope.cancel()
    await check_after_a_power_cut(cluster, text)
