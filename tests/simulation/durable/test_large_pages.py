"""One statement chooses the keys of a page, however many answers its states take."""

import random
from dataclasses import dataclass
from itertools import count

import pytest
import trio

from swimring import Request, Service
from swimring.storage import RecordStorage


@dataclass
class Note:
    folder: str = ""
    edited: int = 0
    text: str = ""


app = Service("notes")
notes = app.own_keys(Note, durable=True, find_by=[("folder", "edited")])


@app.on("write", idempotent=True)
async def write(request: Request, folder: str, edited: int) -> None:
    notes.of(request).state = Note(folder, edited, "x" * 20_000)


@app.on("erase", idempotent=True)
async def erase(request: Request) -> None:
    await notes.of(request).delete()


class OwnStorage:
    """Has only the methods of `RecordStorage`."""

    def __init__(self, storage):
        for name in RecordStorage.__protocol_attrs__:
            setattr(self, name, getattr(storage, name))

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        pass


async def search_beside(cluster, change, *, is_own, keys, limit):
    options = {"storage": OwnStorage(cluster.database.connect("n1"))} if is_own else {}
    (machine,) = await cluster.start(1, app, **options)
    for key in range(keys):
        await machine.node.call(write, key, "inbox", key)

    async def keep_changing():
        for now in count(100):
            await change(machine.node, now)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_changing)
        pages = [await machine.node.find(notes, {"folder": "inbox"}, order="-edited", limit=limit) for _ in range(4)]
        nursery.cancel_scope.cancel()
    return pages


@pytest.mark.parametrize("is_own", [False, True])
async def test_a_page_misses_no_key_that_moves_to_its_front(cluster, seed, is_own):
    rng = random.Random(seed)

    async def edit(node, now):
        await node.call(write, rng.randrange(40), "inbox", now)

    pages = await search_beside(cluster, edit, is_own=is_own, keys=40, limit=100)
    assert [len(page.states) for page in pages] == [40] * 4


@pytest.mark.parametrize("is_own", [False, True])
async def test_a_key_that_has_left_the_query_gives_its_place_to_the_next(cluster, seed, is_own):
    rng = random.Random(seed)

    async def take_away(node, now):
        key = rng.randrange(40)
        await (node.call(erase, key) if now % 2 else node.call(write, key, "trash", now))
        await node.call(write, key, "inbox", key)

    for page in await search_beside(cluster, take_away, is_own=is_own, keys=40, limit=30):
        assert [note.folder for note in page.states.values()] == ["inbox"] * 30
        assert [note.edited for note in page.states.values()] == sorted(map(int, page.states), reverse=True)
