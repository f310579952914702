"""The nodes of a run of pytest find each other, and not the service that runs in another terminal."""

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import run_pytest
from tests.support.system.processes import started

pytestmark = pytest.mark.slow

PROGRAM = """
from swimring import Request, Service

app = Service("mail-of-two-terminals")

@app.on("who")
async def who(request: Request) -> str:
    return request.node.name
"""
TESTS = """
import sys
from functools import partial

import trio

from program import app
from swimring import open_node
from swimring.client import connect

async def test_nodes_clients_and_children_of_a_test_keep_to_themselves(nursery):
    child = [sys.executable, "-m", "swimring", "run", "program:app", "--name", "child"]
    await nursery.start(partial(trio.run_process, child, check=False))
    async with open_node(app, name="one") as one, open_node(app, name="two"):
        await one.wait_ring(nodes=3)
        async with connect() as mesh:
            assert {member.name for member in mesh.members} <= {"one", "two", "child"}
        assert {member.name for member in one.members} == {"one", "two", "child"}

async def test_an_address_still_leads_to_the_other_terminal():
    async with connect("TERMINAL") as mesh:
        assert {member.name for member in mesh.members} == {"terminal"}
"""


async def test_a_node_of_a_test_joins_only_what_the_test_has_started(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    with trio.fail_after(HANGS):
        async with started("run", "program:app", "--name", "terminal", cwd=tmp_path) as terminal:
            address = await terminal.wait_address()
            (tmp_path / "test_it.py").write_text(TESTS.replace("TERMINAL", address))
            status, output = await trio.to_thread.run_sync(run_pytest, tmp_path, "-o", "trio_mode=true")
    assert (status, "2 passed" in output) == (0, True), output
