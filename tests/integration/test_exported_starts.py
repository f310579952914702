"""An export carries the starts of runs that wait in deleted keys."""

import json

import pytest
import trio

from tests.simulation.workflows.test_starts import Meters
from tests.support.databases.fail_over import open_nodes
from tests.support.system.command_runner import run

__all__ = ["run"]


@pytest.fixture
def state(run):
    async def command(node, *arguments):
        return await trio.to_thread.run_sync(run, "state", *map(str, arguments), "--join", str(node.me.address))

    return command


@pytest.mark.parametrize("options", [{"replicas": 1}, {"durable": True}], ids=["in memory", "durable"])
async def test_the_start_in_a_deleted_key_moves_to_another_cluster(state, tmp_path, options):
    meters, file = Meters(**options), tmp_path / "meters.jsonl"
    async with open_nodes(1, meters.app, storage=tmp_path / "old.sqlite") as (node,):
        await node.call(meters.use, "acme", 100)
        await node.call(meters.act, "acme", "january", "start delete")
        await node.call(meters.act, "gone", "", "checkpoint delete")
        assert (await state(node, "list", "meters"))[1] == ""

        status, out, _ = await state(node, "export", "meters")
        _, line, end = map(json.loads, out.splitlines())
        assert (status, line.keys(), end) == (0, {"key", "starts"}, {"exported": 1})
        file.write_text(out)

    async with open_nodes(1, meters.app, storage=tmp_path / "new.sqlite") as (node,):
        for _ in range(2):
            assert await state(node, "import", file) == (0, "imported 1 key, skipped 0 that exist, errors: 0\n", "")
        [start] = json.loads((await state(node, "show", "meters", "acme"))[1])["starts"]
        assert (start["data"]["run_id"], start["data"]) == ("january", line["starts"][0]["data"])
        assert (await state(node, "list", "meters"))[1] == ""
