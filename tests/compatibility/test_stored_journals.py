"""Runs go on from the journals that releases have stored, whatever the order in which their tasks ran."""

import hashlib
import json
import sys
from pathlib import Path

import pytest
import trio

from swimring.cli.data.state import _Import, read_export
from swimring.client import connect
from swimring.recipes.workflows.execution.execution import Execution
from swimring.recipes.workflows.replay.task_order import FIXED_ORDERS, TaskOrder
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.releases import stored_pools
from tests.support.releases.stored_pools import flows, go, sent
from tests.support.system.command_runner import run

__all__ = ["run"]

pytestmark = pytest.mark.slow

JOURNALS = Path(__file__).with_name("samples") / "journals"


def continue_runs(release, *, retries=0):
    """Import the runs of ``release``, and send them their signal; return the kinds of those that do not end."""
    with read_export(str(JOURNALS / f"{release}.jsonl")) as (header, read):
        lines = list(read)

    async def find_unfinished(node, run_ids):
        await trio.sleep(1)
        return [one for one in run_ids if (await flows.status(node, one)).status != "done"]

    async def main():
        async with open_sim_cluster(rules=()) as cluster:
            [one] = await cluster.start(1, flows)
            async with connect("n1:7979") as mesh:
                await _Import(release, header, service=None, replace=False, within=10).read(mesh, iter(lines))
            run_ids = [key async for key in one.node.keys(flows)]
            assert len(run_ids) == lines[-1][1].keys
            for run_id in run_ids:
                await go.send(one.node, run_id, None)
            stuck = await find_unfinished(one.node, run_ids)
            for _ in range(retries):
                for run_id in stuck:
                    await flows.retry(one.node, run_id)
                stuck = await find_unfinished(one.node, stuck)
        assert sorted(sent) == sorted((run_id, "last") for run_id in run_ids if run_id not in stuck)
        return {run_id.split()[0] for run_id in stuck}

    sent.clear()
    return run_simulation(main, seed=0)


def try_only_the_first_order(monkeypatch):
    monkeypatch.setattr(Execution, "_invocations_to_try", lambda execution: [execution._invocation])


def test_runs_of_0_8_end_without_a_retry_and_repeat_no_step():
    assert continue_runs("0.8") == set()


@pytest.mark.parametrize("release", ["0.9", "0.10", "0.11", "0.12", "0.13", "0.14", "0.15", "0.16", "0.17", "0.18"])
def test_runs_of_later_releases_fit_the_first_order(monkeypatch, release):
    try_only_the_first_order(monkeypatch)
    assert continue_runs(release) == set()


def test_each_retry_tries_a_fresh_order(monkeypatch):
    def first_and_last(execution):
        first, *_fixed, last = all_orders(execution)
        return [first, last]

    all_orders = Execution._invocations_to_try
    monkeypatch.setattr(Execution, "_invocations_to_try", first_and_last)
    assert continue_runs("0.8", retries=100) == set()


def test_the_further_orders_are_a_fixed_format_because_runs_go_on_in_them():
    rounds = [order.arrange([0, 1, 2, 3]) for order in map(TaskOrder, range(FIXED_ORDERS)) for _ in range(15)]
    assert hashlib.sha256(str(rounds).encode()).hexdigest()[:16] == "a75daf17eedb474c"


@pytest.mark.parametrize("stride", [1, 2, 3, 4])
def test_the_fixed_orders_have_each_way_to_reverse_four_rounds_and_each_order_of_three_tasks(stride):
    orders = [[tuple(order.arrange([0, 1, 2])) for _ in range(30)] for order in map(TaskOrder, range(FIXED_ORDERS))]
    for first in range(15):
        assert len({tuple(rounds[first::stride][:4]) for rounds in orders[:16]}) == 16
        assert len({rounds[first] for rounds in orders}) == 6


def test_state_check_finds_the_order_of_each_journal(run, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    status, out, _ = run("state", "check", f"{stored_pools.__name__}:flows", str(JOURNALS / "0.8.jsonl"), "--json")
    assert (status, json.loads(out)["problems"]) == (0, [])


def test_a_planted_single_order_strands_runs_of_0_8(monkeypatch):
    try_only_the_first_order(monkeypatch)
    assert continue_runs("0.8") == {"pool", "pools", "woken"}
