"""What the owner of a name selects: the healthy announcer, the instances with a tag, the names."""

from __future__ import annotations

from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
import trio

from swimring.recipes import Instance, Registry
from swimring.recipes._shared.foreign_values import ForeignValues

pytestmark = pytest.mark.slow

registry = Registry("registry")


async def test_an_address_is_found_while_any_of_its_announcers_is_healthy(cluster):
    a, b = (one.node for one in await cluster.start(2, registry))
    await cluster.settled()

    async def fail():
        return False

    async with registry.announce(a, "db", "x:1", check=fail, every=timedelta(seconds=1)):
        async with registry.announce(b, "db", "x:1"):
            await trio.sleep(5)
            assert await registry.find(a, "db") == [Instance("x:1")]
        assert await registry.find(a, "db") == []


async def test_finding_by_a_tag_reads_only_what_has_changed_and_what_is_found(cluster, monkeypatch):
    node = (await cluster.start(1, registry))[0].node
    load, loaded = ForeignValues.load, []
    monkeypatch.setattr(ForeignValues, "load", lambda *arguments: loaded.append(1) or load(*arguments))
    async with AsyncExitStack() as stack:
        for number in range(50):
            tags = {"role": "replica", "shard": str(number)}
            await stack.enter_async_context(registry.announce(node, "db", f"x:{number}", tags=tags))
        assert await registry.find(node, "db", role="primary") == []
        loaded.clear()
        async with registry.announce(node, "db", "x:3", tags={"role": "primary"}):
            assert [one.address for one in await registry.find(node, "db", role="primary")] == ["x:3"]
            assert await registry.find(node, "db", shard="3") == []
        assert [one.address for one in await registry.find(node, "db", role="replica", shard="3")] == ["x:3"]
        assert await registry.find(node, "db", role="primary") == await registry.find(node, "other", role="x") == []
        assert len(loaded) < 10


async def test_the_registered_names_are_listed_also_after_a_crash(cluster):
    first, *others = await cluster.start(3, registry)
    await cluster.settled()
    node, names = first.node, sorted(f"program {number}" for number in range(20))
    async with AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(registry.announce(node, name, "x:1"))
        assert await node.request({"ns": "registry", "cmd": "names"}) == names
        others[0].crash()
        assert await registry.names(node) == names
    assert await registry.names(node) == []
