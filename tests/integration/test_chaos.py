"""Short chaos runs: real processes under load are stopped, killed and frozen."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_last
from tests.support.system.processes import environment

ROOT = Path(__file__).parents[2]


async def run(name: str, *options: str) -> tuple[int, dict[str, Any]]:
    """Run one scenario; return its exit status and findings."""
    with trio.fail_after(HANGS):
        done = await trio.run_process(
            [sys.executable, "-m", "benchmarks.chaos", name, "--quick", "--json", *options],
            capture_stdout=True,
            check=False,
            env=environment(),
            cwd=ROOT,
        )
    return done.returncode, json.loads(done.stdout)


@pytest.mark.parametrize("name", all_but_last(pytest.mark.release, ["rolling", "kill"]))
async def test_no_acknowledged_call_is_lost_and_no_idempotent_call_fails(name: str) -> None:
    status, found = await run(name)
    assert found["broken"] == []
    assert status == 0
    assert found["figures"]["calls"] > 100
    if name == "rolling":
        assert found["figures"]["answered"] == found["figures"]["calls"]


async def test_no_increment_is_missing_or_doubled_after_all_nodes_were_killed() -> None:
    status, found = await run("power-cut")
    assert (status, found["broken"], found["figures"]["failed"]) == (0, [], {})
    assert found["figures"]["increments"] > 100
