"""An export and its import into another storage keep everything, for each recipe that is at rest."""

import json

import pytest
import trio

from tests.support.databases.fail_over import open_nodes
from tests.support.recipes.durable_recipes import app, jobs, locks, news, prices, scores, tags
from tests.support.system.command_runner import run  # noqa: F401 - a fixture


async def wait_for_job(node, name, condition):
    while (status := await jobs.status(node, name)) is None or not condition(status):  # noqa: ASYNC110 - no event
        await trio.sleep(0.02)
    return status


@pytest.mark.slow
async def test_each_recipe_moves_from_sqlite_to_postgresql(postgres, tmp_path, run):  # noqa: F811
    async def state(node, *arguments):
        status, out, err = await trio.to_thread.run_sync(run, "state", *arguments, "--join", str(node.me.address))
        assert status == 0, err
        return out

    async with open_nodes(1, *app, storage=tmp_path / "old.sqlite", name="old") as (node,):
        await prices.put(node, "tea", 7)
        await tags.add(node, "post", "trio")
        await scores.add(node, "game", {"ada": 1.5})
        await news.publish(node, "sport", "goal")
        async with locks.hold(node, "invoice") as lock:
            fence = lock.fence
        for name in ("report", "migration"):
            await jobs.start(node, name)
        report = await wait_for_job(node, "report", lambda status: status.last)
        await wait_for_job(node, "migration", lambda status: status.running and status.running.saved)
        (tmp_path / "all.jsonl").write_text(await state(node, "export", *(service.name for service in app)))

    async with open_nodes(1, *app, storage=postgres.url(postgres.new_database()), name="new") as (node,):
        for name in ("report", "migration"):
            await wait_for_job(node, name, lambda _planned: True)
        counts = json.loads(await state(node, "import", str(tmp_path / "all.jsonl"), "--json"))
        assert (counts["skipped"], counts["errors"]) == (0, 0)
        assert await prices.get(node, "tea") == 7
        assert await tags.members(node, "post") == {"trio"}
        assert await scores.top(node, "game", 1) == [("ada", 1.5)]
        async with news.subscribe(node, "sport", last=5) as messages:
            assert (await anext(messages)).payload == "goal"
        async with locks.hold(node, "invoice") as lock:
            assert lock.fence > fence
        assert await jobs.status(node, "report") == report
        assert (await jobs.status(node, "migration")).running.saved == "begun in old"
        again = json.loads(await state(node, "import", str(tmp_path / "all.jsonl"), "--json"))
        assert again["imported"] == 0
