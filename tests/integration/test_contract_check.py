"""``swimring contract check`` against running nodes."""

from __future__ import annotations

import json
import signal
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from swimring import issue_certificate
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started, swimring

pytestmark = pytest.mark.slow

PROGRAM = """
from dataclasses import dataclass
from swimring import Request, Service

class Empty(Exception):
    pass

app = Service("inventory", errors=[Empty])
shelves = app.own_keys(int, replicas=0)

@dataclass
class Stock:
    on_hand: int = 0

@app.on("add", once=True)
async def add(request: Request, count: int) -> Stock:
    shelves.of(request).state += count
    return Stock(shelves.of(request).state)
"""
CHANGED = PROGRAM.replace("once=True", "once=False").replace("on_hand", "in_stock").replace(", errors=[Empty]", "")
# A planted bug, as the end of a module that the process imports.
ASKS_ONE_NODE = """
from swimring.cli.project import contract
contract._offers = lambda member, service: member.name == "a"
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "same.py").write_text(PROGRAM)
    (tmp_path / "changed.py").write_text(CHANGED)
    (tmp_path / "asks_one.py").write_text(PROGRAM + ASKS_ONE_NODE)
    (tmp_path / "other.py").write_text(PROGRAM.replace("inventory", "other"))
    return tmp_path


@asynccontextmanager
async def nodes_with(folder, programs, *options):
    """Run a node for each name with its program. Yield them, and the address of the first."""
    nodes, first = {}, None
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        for name, program in programs.items():
            where = "--cluster", "checked", "--name", name, "--listen", "127.0.0.1:0", "--join", first or "127.0.0.1:1"
            run = started("run", f"{program}:app", *where, "--profile", "wan", *options, cwd=folder)
            nodes[name] = await stack.enter_async_context(run)
            address = await nodes[name].wait_address()
            first = first or address
        if len(nodes) > 1:
            async with connect(first) as mesh:
                await mesh.wait_ring("inventory", nodes=len(nodes))
        yield nodes, first


async def check(folder, address, *options, of="same"):
    return await swimring("contract", "check", f"{folder / of}.py:app", "--join", address, *options)


async def check_that_b_and_c_differ(folder, address, *, of):
    status, out, err = await check(folder, address, of=of)
    assert (status, err) == (1, "")
    assert out.splitlines() == [
        "inventory:add: callers rely on once=True, which the handler lacks (on b, c)",
        "inventory:add: result.on_hand: callers read it, but the handler does not send it (on b, c)",
        "inventory: error Empty: callers catch it, but the service does not declare it (on b, c)",
        "checked 1 handler on 3 nodes, problems: 3",
    ]


async def test_every_node_is_asked_and_those_that_differ_are_named(folder):
    async with nodes_with(folder, {"a": "same", "b": "changed", "c": "changed"}) as (nodes, address):
        await check_that_b_and_c_differ(folder, address, of="same")
        with pytest.raises(AssertionError, match=r"\(0, ''\) == \(1, ''\)"):
            await check_that_b_and_c_differ(folder, address, of="asks_one")
        found = json.loads((await check(folder, address, "--json"))[1])
        assert (found["nodes"], found["problems"][0]["nodes"]) == (["a", "b", "c"], ["b", "c"])

        missing = "swimring: no node of the cluster checked offers the service other\n"
        assert await check(folder, address, of="other") == (3, "", missing)

        nodes["c"].signal(signal.SIGSTOP)
        status, out, err = await check(folder, address, "--within", "5")
        assert (status, out, err.count("\n")) == (3, "", 1)
        assert "c did not answer" in err


async def test_an_identity_without_any_right_can_check(folder):
    access = folder / "access.toml"
    access.write_text(
        'identities = { owner = "spiffe://test/owner", guest = "spiffe://test/guest" }\n'
        'services.inventory = { run_by = "owner" }\n'
    )

    def options_of(name):
        issue_certificate(name, access=access, folder=folder)
        files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem", "access": access.name}
        return [f"--tls-{option}={folder / file}" for option, file in files.items()]

    async with nodes_with(folder, {"a": "same"}, *options_of("owner")) as (_, address):
        assert await check(folder, address, *options_of("guest")) == (
            0,
            "checked 1 handler on 1 node, problems: 0\n",
            "",
        )
