"""``swimring bench`` against real processes."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import trio

from tests.support.calls.lab_service import LAB
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import HELLO, in_terminal, running, swimring

if TYPE_CHECKING:
    from pathlib import Path

QUICK = ("--warm-up", "0", "--duration", "400ms")


async def measured(*arguments: str, status: int = 0) -> dict[str, Any]:
    ended, out, err = await swimring("bench", *arguments, "--json")
    assert (ended, err) == (status, "")
    (line,) = out.splitlines()
    return dict(json.loads(line))


async def test_bench_starts_nodes_with_an_echo_service() -> None:
    with trio.fail_after(HANGS):
        found = await measured("--spawn", "2", "--size", "2000", *QUICK)
        assert found["nodes"] == ["n1", "n2"]
        assert (found["service"], found["cmd"], found["failed"], found["errors"]) == ("bench", "echo", 0, {})
        assert found["calls"] > 0
        latency = found["latency"]
        assert 0 < latency["min"] <= latency["p50"] <= latency["p99"] <= latency["max"]


async def test_bench_calls_a_running_cluster_at_a_fixed_rate(
    cluster: str,
) -> None:
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1") as node:
            via = ("--join", await node.wait_address())
            load = ("hello", "greet", "--size", "name=20", "--rate", "50", "--warm-up", "0", "--duration", "1s")
            status, out, err = await swimring("bench", *load, *via)
            assert (status, err) == (0, "")
            table = dict(re.split("  +", line.strip(), maxsplit=1) for line in out.splitlines()[1:])
            assert table["calls"].startswith("50 in ")
            assert float(table["calls"].split()[2]) >= 1
            assert (table["failed"], table["retries"]) == ("0", "0")
            assert table["p99"].endswith(" ms")
            status, _, err = await swimring("bench", *via)
            assert (status, "the cluster offers hello" in err) == (2, True)


async def test_failed_calls_are_counted_by_kind_and_the_status_is_1() -> None:
    with trio.fail_after(HANGS):
        six = ("--calls", "6", "--warm-up", "0", "--duration", "10m")
        found = await measured("lab", "divide", "by=0", "--spawn", "1", "--app", LAB, *six, status=1)
        assert (found["calls"], found["failed"], found["errors"]) == (6, 6, {"ZeroDivisionError": 6})
        assert found["latency"]["p50"] is None


async def test_the_cost_of_observers_is_compared() -> None:
    with trio.fail_after(HANGS):
        found = await measured("--spawn", "1", "--observe", "nobody,sampled", *QUICK)
        assert list(found["watched"]) == ["nobody", "sampled"]
        for one in found["watched"].values():
            assert one["failed"] == 0
            assert one["calls"] > 0
            assert one["nodes_cpu"] is None or one["nodes_cpu"] >= 0


async def test_the_error_has_the_reason_why_a_node_did_not_start(tmp_path: Path) -> None:
    with trio.fail_after(HANGS):
        app = tmp_path / "broken.py"
        app.write_text("raise OSError('as planned')\n")
        status, out, err = await swimring("bench", "hello", "greet", "--spawn", "1", "--app", f"{app}:app", *QUICK)
        assert (status, out) == (3, "")
        assert "as planned" in err
        assert err.count("\n") == 1


async def test_ctrl_c_prints_the_results_so_far() -> None:
    with trio.fail_after(HANGS):
        async with in_terminal("bench", "--spawn", "1", "--duration", "10m", "--warm-up", "0") as bench:
            await bench.wait_said(" calls/s, p99 ")
            await bench.press("\x03")
            assert await bench.wait_ended() == 130
            assert "bench echo on 1 nodes" in bench.said
            assert "CPU here" in bench.said
            assert "Traceback" not in bench.said
