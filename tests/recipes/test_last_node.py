"""The last node warns of lost state only if its service cannot rebuild it."""

from __future__ import annotations

import pytest

from swimring.recipes import Cache, KeyValue, Presence, Registry

pytestmark = pytest.mark.slow


async def load(key: str) -> str:
    return key


cache, room, registry = Cache("cache", str, load=load, fresh_for=60), Presence("room", str), Registry("registry")
store = KeyValue("store", int, replicas=1)


@pytest.mark.parametrize("has_value", [False, True])
async def test_caches_presences_and_registries_end_without_a_warning(cluster, caplog, has_value):
    (only,) = await cluster.start(1, cache, room, registry, store)
    await cache.get(only.node, "k")
    async with room.join(only.node, "hall", "ada", ""), registry.announce(only.node, "api", "10.0.0.1:80"):
        pass
    if has_value:
        await store.put(only.node, "k", 1)
    await only.node.drain()
    assert only.node.hand_off.now.left
    assert ("durable=True" in caplog.text) == has_value
