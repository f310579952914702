"""Chat rooms that move with their history, and listeners that follow: ``python examples/chat_room.py``.

The owner of a room's key keeps its last lines. When that node leaves, the next owner has them, and listeners go on
there with the next line. This demonstration has a temporary database; ``swimring dev examples/chat_room.py:app`` keeps
the rooms from one start to the next.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from tempfile import TemporaryDirectory

import trio

from swimring import Node, Request, Service, open_node


@dataclass
class Room:
    """The last hundred lines of a room, and the number of the first of them."""

    first: int = 0
    lines: list[str] = field(default_factory=list)


app = Service("chat")
rooms = app.own_keys(Room, durable=True)


@app.on("say", once=True)
async def say(request: Request, who: str, text: str) -> None:
    room = rooms.of(request).state
    room.lines.append(f"{who}: {text}")
    room.first += max(0, len(room.lines) - 100)
    del room.lines[:-100]


@app.on("watch", idempotent=True)
async def watch(request: Request) -> AsyncIterator[Room | None]:
    async for room in rooms.of(request).changes():
        yield room


async def listen(node: Node, name: str, lines: int) -> None:
    """Print the first `lines` lines of a room, whichever node owns it."""
    number = 0
    async with node.follow(watch, name) as states:
        async for room in states:
            if room is not None:  # it is before the first line
                number = max(number, room.first)
                for line in room.lines[number - room.first :]:
                    print(line)
                    number += 1
            if number >= lines:
                return


async def main(storage: str) -> None:
    open_chat = partial(open_node, app, cluster="chat", storage=storage)
    async with open_chat(name="left") as left:
        join = [str(left.me.address)]
        async with open_chat(name="middle", join=join) as middle, trio.open_nursery() as nursery:
            async with open_chat(name="right", join=join) as right:
                await middle.wait_ring(app, nodes=3)
                lobby = next(key for key in map(str, range(100)) if middle.lookup(key).name == right.name)
                nursery.start_soon(listen, middle, lobby, 3)
                await middle.call(say, lobby, "ada", "hello")
                await middle.call(say, lobby, "bob", "this node leaves now")
            await middle.call(say, lobby, "ada", "still here")


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        trio.run(main, f"{folder}/chat.sqlite")
