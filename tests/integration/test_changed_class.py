"""Real nodes with the old and the new class of a state serve one key in turns."""

from contextlib import AsyncExitStack

import pytest
import trio

from swimring import open_node
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import swimring_json
from tests.support.values.changed_wallets import DEPLOYS, program

ADD = {"ns": "wallets", "cmd": "add", "key": "ada"}


@pytest.fixture(params=["memory", "postgres"])
def storage(request):
    if request.param == "memory":
        return None
    server = request.getfixturevalue("postgres")
    return server.url(server.new_database())


@pytest.mark.slow
async def test_neighbouring_deploys_take_turns_on_one_key_there_and_back(cluster, storage):
    settings, durable = {"cluster": cluster, "listen": "127.0.0.1:0", "storage": storage}, storage is not None
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            caller = await stack.enter_async_context(open_node(**settings, join=["127.0.0.1:1"]))
            nodes = []
            for deploy in DEPLOYS:
                opening = open_node(program(*deploy, durable=durable), **settings, join=[str(caller.me.address)])
                nodes.append(await stack.enter_async_context(opening))
                # Each change is awaited. The ring also has one node before the caller has seen the second join.
                await caller.wait_ring("wallets", nodes=min(len(nodes), 2))
                if len(nodes) > 1:
                    await nodes[-1].cordon()
                    await caller.wait_ring("wallets", nodes=1)
            before = nodes[0]
            for turn, node in enumerate((nodes[deploy] for deploy in (0, 1, 0, 1, 2, 1, 2, 1, 0)), 1):
                if node is not before:
                    await node.uncordon()
                    await caller.wait_ring("wallets", nodes=2)
                    await before.cordon()
                await caller.wait_ring("wallets", nodes=1)
                assert caller.lookup("ada", service="wallets").name == node.name
                assert await caller.request(ADD, once=True) == 100 * turn
                before = node


@pytest.mark.parametrize("deploy", DEPLOYS[1:], ids=["with down", "without"])
async def test_swimring_call_sends_the_present_version(cluster, deploy):
    async with open_node(program(*deploy, durable=False), cluster=cluster, listen="127.0.0.1:0") as node:
        wallet = 'wallet={"password": "tulip", "cents": 1250}'
        assert await swimring_json("call", "wallets", "cents", wallet, "--join", str(node.me.address)) == 1250
