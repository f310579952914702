"""The tree of ``swimring calls --tasks``, and its bounds."""

import re

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swimring import Request, Service
from swimring.codec import decode, encode
from swimring.rpc.incoming import task_inspection


async def parent_of(*names):
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(trio.sleep_forever, name=name)


async def tree_of(nursery):
    await wait_all_tasks_blocked()
    return [re.sub(r" \(test_task_tree.py:\d+\)", "", line) for line in task_inspection.draw_tree(nursery.child_tasks)]


async def test_equal_branches_are_drawn_once_with_their_number_and_place(nursery):
    for children in ("aab", "baa", "c"):
        nursery.start_soon(parent_of, *children, name="swimring pump")
    assert await tree_of(nursery) == ["pump  at parent_of  x2", "  a  x2", "  b", "pump  at parent_of", "  c"]


async def test_many_tasks_of_one_kind_hide_no_other_kind(nursery):
    nursery.start_soon(parent_of, "rebalancer", *(f"connection to n{number}" for number in range(60)))
    assert (await tree_of(nursery))[51:] == ["  ... and 10 more", "  rebalancer"]


async def test_a_tree_shows_where_a_bound_has_cut_it(nursery, monkeypatch):
    nursery.start_soon(parent_of, *"aaaaa", name="x" * 300)
    monkeypatch.setattr(task_inspection, "MOST_TASKS", 3)
    assert await tree_of(nursery) == ["x" * 200, "  ...  x3", "  a  x2"]
    monkeypatch.setattr(task_inspection, "MOST_LINES", 1)
    assert await tree_of(nursery) == ["x" * 200, "... and 2 more lines"]


@pytest.mark.slow
async def test_any_name_of_a_task_stays_one_line_of_text_in_both_reports(cluster):
    app = Service("app")

    @app.on("wait")
    async def wait(request: Request) -> None:
        await parent_of("a\nforged\x1b\udcff")

    (one,) = await cluster.start(1, app)
    async with trio.open_nursery() as calls:
        calls.start_soon(one.node.call, wait, "k")
        await trio.sleep(1)
        report = decode(encode(one.node.report(["task_tree", "running"], {})))
        calls.cancel_scope.cancel()
    shown = r"a\nforged\x1b\udcff"
    assert shown in map(str.strip, report["task_tree"])
    assert report["running"][0]["children"][0]["name"] == shown
