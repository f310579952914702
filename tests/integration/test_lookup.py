"""`swimring lookup` names the nodes that really keep the copies of a key."""

from __future__ import annotations

import json
import re
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio

from swimring import Request, Service, open_node
from swimring.admin.options.client_options import ClientOptions
from swimring.cli.cluster.members import lookup

app = Service("app")
in_memory = app.own_keys(int, keys=re.compile("^memory"), replicas=2)
in_storage = app.own_keys(int, keys=re.compile("^durable"), durable=True)


@app.on("set", once=False)
async def set_one(request: Request) -> None:
    in_memory.of(request).state = 1
    await in_memory.of(request).checkpoint()


@pytest.mark.slow
async def test_lookup_names_the_keepers_across_zones_and_none_for_durable_or_stateless_keys(tmp_path, capsys):
    async with AsyncExitStack() as stack:
        nodes, seed = [], "127.0.0.1:1"
        for name in "abcde":
            settings = {"cluster": "lookup", "listen": "127.0.0.1:0", "storage": str(tmp_path / "keys.sqlite")}
            opening = open_node(
                app, name=name, zone="far" if name == "e" else "near", join=[seed], gradual=False, **settings
            )
            nodes.append(await stack.enter_async_context(opening))
            seed = str(nodes[0].me.address)
        for node in nodes:
            await node.wait_ring(nodes=5)

        async def replicas_of(key, **options):
            client = ClientOptions(join=[seed], cluster="lookup")
            await trio.to_thread.run_sync(partial(lookup, key, client=client, as_json=True, **options))
            found = json.loads(capsys.readouterr().out)
            return [one["name"] for one in found["replicas"]] if found["replicas_known"] else None

        keys = (f"memory{number}" for number in range(99))
        key = next(key for key in keys if "e" not in nodes[0].ring().owners(key, 3))
        await nodes[0].call(set_one, key)
        holding = {node.name for node in nodes if node.ownership.store.get(("app", key.encode()))}
        assert "e" in holding
        assert set(await replicas_of(key)) == holding - {nodes[0].lookup(key).name}
        assert await replicas_of(key, replicas=1) == ["e"]
        assert await replicas_of("durable1") == await replicas_of("plain") == []
        for node in nodes:
            del node._reports["replicas"]  # as in an earlier release
            stack.callback(node.hurry)
        assert await replicas_of(key) is None
