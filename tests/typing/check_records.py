"""Records and `find`, as type checkers see them."""

from dataclasses import dataclass
from typing import assert_type

from swimring import Found, KeyRecords, Node, Record, Records, Request, Service
from swimring.client import BlockingMesh, Mesh


@dataclass
class Chat:
    user: str = ""


chats = Service("chats").own_keys(Chat, durable=True, find_by=["user", ("user",)])
messages = chats.records("messages", str)
assert_type(messages, Records[str])


async def in_a_handler(request: Request) -> None:
    mine = messages.of(request)
    assert_type(mine, KeyRecords[str])
    assert_type(mine.append("hello"), int)
    assert_type(await mine.get("draft"), str | None)
    assert_type(await mine.page(before=90, reverse=True), list[Record[str]])
    async for record in mine.follow(after=mine.last_id):
        assert_type(record.value, str)
    assert_type(await request.node.find(chats, {"user": "ada"}), Found[Chat])


async def from_outside(node: Node, mesh: Mesh, blocking: BlockingMesh) -> None:
    assert_type(await node.find(chats, order="-user"), Found[Chat])
    assert_type(await mesh.find(chats, limit=5), Found[Chat])
    assert_type(blocking.find(chats).states["k"], Chat)
    assert_type((await anext(mesh.backlogs(messages, prefix="a/"))).count, int)
    assert_type(next(blocking.backlogs(messages)).age, float)
