"""Commands that ask all members use one client, and ask a bounded number at once."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from swimring import Service, open_node
from swimring.cli.common.client import ask_each
from swimring.client import connect, direct_member, topology_watcher
from swimring.service import builtin_api
from swimring.testing.world.runtime.task_gate import belonging_to
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.trio_thread import open_in_thread

pytestmark = pytest.mark.slow

NODES = 8
SECRET = "07" * 32


@asynccontextmanager
async def open_nodes():
    async with AsyncExitStack() as stack:
        nodes = []
        for number in range(NODES):
            join = [nodes[0].me.address if nodes else "127.0.0.1:1"]
            opening = open_node(Service("app"), name=f"n{number}", listen="127.0.0.1:0", join=join, secret=SECRET)
            nodes.append(await stack.enter_async_context(opening))
        for node in nodes:
            await node.wait_ring("app", nodes=NODES)
        yield str(nodes[0].me.address)


@pytest.fixture
def address():
    with open_in_thread(open_nodes) as first:
        yield first


def test_a_command_fetches_the_member_list_twice(address, run, monkeypatch):  # noqa: F811
    fetched = []
    asked = set()
    read = topology_watcher.read_snapshot
    call = direct_member.DirectMember.call

    async def counted(items):
        fetched.append(state := await read(items))
        return state

    async def noted(self, *arguments, **fields):
        answer = await call(self, *arguments, **fields)
        asked.add(self._member.name)
        return answer

    monkeypatch.setattr(topology_watcher, "read_snapshot", counted)
    monkeypatch.setattr(direct_member.DirectMember, "call", noted)
    monkeypatch.setenv("SWIMRING_SECRET", SECRET)
    for command in ("members", "top --once", "calls", "keys list", "doctor"):
        fetched.clear()
        asked.clear()
        status, out, err = run(*command.split(), "--join", address)
        assert (status, len(asked)) == (0, NODES), out + err
        assert len(fetched) <= 2 + NODES * (command == "doctor")  # which compares the lists of all members


async def test_the_questions_in_flight_and_the_connections_have_a_bound(cluster, monkeypatch):
    monkeypatch.setattr(direct_member, "_MOST_OPEN", 3)
    answers = []

    async def ask(member, direct):
        assert (await direct.call(builtin_api.statistics))["name"] == member.name
        answers.append((int(trio.current_time() - began), len(mesh._pool)))
        await trio.sleep(1)

    await cluster.start(6)
    await cluster.settled()
    with belonging_to("shell"):
        async with connect("n1:7979") as mesh:
            began = trio.current_time()
            await ask_each(mesh, mesh.members, ask, at_once=2)
    assert [second for second, _ in answers] == [0, 0, 1, 1, 2, 2]
    assert max(connections for _, connections in answers) <= 4
