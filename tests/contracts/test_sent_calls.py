"""The overflow of ``own.send`` outlasts its node, an export and an import, on each database."""

import pytest

from tests.contracts.test_same_answers import location
from tests.support.databases.at_size import state_command
from tests.support.databases.fail_over import open_nodes
from tests.support.releases.overflowing_senders import app, send, wait_received

__all__ = ["location"]
pytestmark = pytest.mark.slow


async def test_an_overflow_arrives_after_a_restart_and_after_an_import(location, tmp_path, monkeypatch):
    monkeypatch.setenv("GATE", str(gate := tmp_path / "gate"))
    file = tmp_path / "wallets.jsonl"
    async with open_nodes(1, app, storage=location, cluster="exported") as (node,):
        await node.call(send, "ada", 0, 20)
        await node.call(send, "ada", 20, 80, 10)
        join = "--join", str(node.me.address)
        file.write_text(await state_command("export", "wallets", *join))
    gate.touch()
    async with open_nodes(1, app, storage=location, cluster="exported", name="again") as (node,):
        await node.call(send, "ada", 100, 1)
        assert await wait_received(node, "ada", 101) == [*range(101)]
    async with open_nodes(1, app, storage=location, cluster="imported") as (node,):
        join = "--join", str(node.me.address)
        await state_command("import", file, *join)
        assert await wait_received(node, "ada", 100) == [*range(100)]
