"""The requests behind a listing: members that cannot answer, and pages that begin again."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring.identity import Fence
from swimring.ownership.queries import key_listing
from swimring.state import CopyFlag, StateCopy
from tests.support.state.ownership_nodes import open_nodes

if TYPE_CHECKING:
    from tests.support.state.ownership_nodes import One


def put(node: One, key: bytes, number: int, *, is_deleted: bool = False) -> None:
    flags = CopyFlag.DELETED if is_deleted else CopyFlag(0)
    copy = StateCopy(state_key=("kv", key), fence=Fence(number, "n1"), sequence=1, replicas=1, state=b"s", flags=flags)
    node.ownership.store.put(copy)


async def collect(node: One) -> list[bytes]:
    keys, after = list[bytes](), b""
    while after is not None:
        some, after, *_ = await node.answer("collect_keys", service="kv", after=after, prefix=b"")
        keys += some
    return sorted(keys)


async def test_a_listing_waits_for_a_member_that_has_restarted(autojump_clock: trio.testing.MockClock) -> None:
    """While a node waits for ``expect`` members it has no such handler, and others still have its last life."""

    async def form_cluster() -> None:
        await trio.sleep(3)
        other.forgets.clear()

    async with open_nodes("n1", "n2") as (one, other), trio.open_nursery() as nursery:
        one.believe(n1=1, n2=1)
        put(one, b"k", 1)
        other.forgets.add("list_keys")
        nursery.start_soon(form_cluster)
        assert await collect(one) == [b"k"]


async def test_the_newest_copy_decides_whether_a_key_exists(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("n1", "n2") as (one, other):
        put(one, b"deleted", 5)
        put(other, b"deleted", 6, is_deleted=True)
        put(one, b"made anew", 7)
        put(other, b"made anew", 6, is_deleted=True)
        assert await collect(one) == await collect(other) == [b"made anew"]


async def test_an_index_is_dropped_when_no_page_follows(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("n1") as (node,):
        put(node, b"k", 5)
        (mark,) = await ask(node, since=None)
        await trio.sleep(key_listing.INDEX_LASTS - 1)
        assert len(await ask(node, since=mark)) == 4
        await trio.sleep(key_listing.INDEX_LASTS + 1)
        (later,) = await ask(node, since=mark)
        assert later > mark
        assert await collect(node) == [b"k"]


async def ask(node: One, *, since: int | None) -> list[object]:
    fields = {"service": "kv", "after": b"", "prefix": b"", "limit": 1000, "places": None, "records": []}
    answer: list[object] = await node.answer("list_keys", since=since, **fields)
    return answer


async def test_long_keys_are_listed_in_several_pages(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("n1", "n2") as nodes:
        keys = sorted(b"%04d" % number + b"x" * 1000 for number in range(600))
        for number, key in enumerate(keys):
            put(nodes[number % 2], key, 5)
        assert await collect(nodes[0]) == keys
