"""Plan, load generator and statistics of `swimring bench`."""

from __future__ import annotations

import random
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from swimring.cli.bench.plan import Plan
from swimring.cli.bench.results import CallStats
from swimring.cli.bench.runner import Load, LoadResult
from swimring.errors import ConfigError, HandlerFailed, Unreachable
from tests.support.system.command_runner import Run, run

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trio.testing import MockClock

__all__ = ["run"]


@pytest.mark.slow
@given(st.lists(st.floats(1e-6, 100.0), min_size=1, max_size=200), st.floats(0.01, 1.0))
def test_a_percentile_is_off_by_one_in_a_hundred_at_most(seconds: list[float], share: float) -> None:
    stats = CallStats()
    for one in seconds:
        stats.record(one)
    ordered = sorted(seconds)
    wanted = next(one for place, one in enumerate(ordered, start=1) if place >= share * len(ordered))
    found = stats.latency(share)
    assert found is not None
    assert found == pytest.approx(wanted, rel=0.01)
    assert stats.latencies()["max"] == ordered[-1]


def test_failed_calls_are_counted_by_kind_without_latency() -> None:
    stats, other = CallStats(), CallStats()
    for error in ("ValueError", "no answer", "ValueError"):
        stats.record(1.0, error)
    assert (stats.calls, stats.succeeded, stats.failed, stats.latency(0.5)) == (3, 0, 3, None)
    other.record(0.5)
    stats.add(other)
    assert stats.errors == {"ValueError": 2, "no answer": 1}
    assert stats.latencies()["p50"] == 0.5


def test_kinds_of_errors_beyond_a_hundred_count_as_one() -> None:
    stats = CallStats()
    for number in range(150):
        stats.record(0.0, f"Error{number}")
    assert len(stats.errors) == 101
    assert stats.errors["other"] == 50


def test_keys_have_the_frequencies_of_their_distribution() -> None:
    choose = Plan(service="s", cmd="c", keys=100, distribution="zipf").key_chooser(random.Random(1))
    counted = Counter(choose() for _ in range(50_000))
    assert len(counted) == 100
    assert counted["key-0"] / counted["key-1"] == pytest.approx(2, rel=0.1)
    assert counted["key-0"] / counted["key-9"] == pytest.approx(10, rel=0.2)
    choose = Plan(service="s", cmd="c", keys=3, distribution="turn").key_chooser(random.Random(1))
    assert [choose() for _ in range(4)] == ["key-0", "key-1", "key-2", "key-0"]
    assert Plan(service="s", cmd="c", keys=0).key_chooser(random.Random(1))() is None


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"concurrency": 0}, "from 1"),
        ({"keys": -1}, "from 0"),
        ({"calls": 0}, "at least 1"),
        ({"rate": 0.0}, "above 0"),
        ({"distribution": "normal"}, "uniform, zipf"),
    ],
)
def test_an_invalid_plan_is_a_config_error(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Plan(service="s", cmd="c", **wrong).check()


class Cluster:
    """A client whose calls take 10 ms, except that none ends between the seconds 2 and 3."""

    def __init__(self, *, fails: bool = False) -> None:
        self.asked: list[Mapping[str, Any]] = []
        self._fails = fails

    def counters(self) -> dict[str, int]:
        return {"calls": len(self.asked), "retries": 0}

    async def request(self, message: Mapping[str, Any], *, idempotent: bool = False) -> None:
        self.asked.append(message)
        await trio.sleep(0.01)
        if 2 < trio.current_time() < 3:
            await trio.sleep_until(3)
        if self._fails:
            raise HandlerFailed(type_name="KeyError", message="no") if len(self.asked) % 2 else Unreachable("gone")


async def measure(cluster: Cluster, **told: Any) -> LoadResult:
    plan = Plan(service="s", cmd="c", seconds=5.0, warm_up=0.0, **told)
    return await Load(plan, cluster, rng=random.Random(1)).run()


@pytest.mark.slow
async def test_at_a_fixed_rate_a_stall_delays_all_calls_that_are_due(autojump_clock: MockClock) -> None:
    found = await measure(Cluster(), rate=100.0, concurrency=4)
    assert found.stats.calls == 500
    late = found.stats.latency(0.85)
    assert late is not None
    assert late > 0.25  # a fifth of the calls was due during the stall, and more waited behind them
    closed = await measure(Cluster(), concurrency=1)
    seldom = closed.stats.latency(0.99)
    assert seldom is not None
    assert seldom < 0.02  # only one call of a single caller meets the stall


async def test_a_load_ends_after_its_number_of_calls_without_the_warm_up(autojump_clock: MockClock) -> None:
    cluster = Cluster()
    plan = Plan(service="s", cmd="c", seconds=5.0, warm_up=0.1, calls=7, concurrency=2, fields={"n": 1}, keys=0)
    found = await Load(plan, cluster, rng=random.Random(1)).run()
    assert found.stats.calls == 7
    assert len(cluster.asked) > 7 + 10
    assert cluster.asked[0] == {"ns": "s", "cmd": "c", "n": 1}


async def test_errors_of_handlers_are_counted_by_type(autojump_clock: MockClock) -> None:
    found = await measure(Cluster(fails=True), calls=10, concurrency=1)
    assert found.stats.errors == {"KeyError": 5, "Unreachable": 5}


async def test_an_unanswered_call_counts_as_no_answer(autojump_clock: MockClock) -> None:
    found = await measure(Cluster(), within=0.001, calls=3)
    assert found.stats.errors == {"no answer": 3}


async def test_a_timeout_error_of_the_handler_is_not_counted_as_no_answer(autojump_clock: MockClock) -> None:
    class Impatient(Cluster):
        async def request(self, message: Mapping[str, Any], *, idempotent: bool = False) -> None:
            await super().request(message, idempotent=idempotent)
            raise TimeoutError("its database did not answer")

    found = await measure(Impatient(), calls=3, concurrency=1)
    assert found.stats.errors == {"TimeoutError": 3}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["hello"], "say which handler of hello"),
        (["--spawn", "21"], "from 0 to 20"),
        (["hello", "greet", "--app", "hello:app"], "goes with --spawn"),
        (["--observe", "all"], "goes with --spawn"),
        (["--spawn", "1", "--observe", "nobody,me"], "use some of: run, nobody"),
        (["--duration", "long"], "30s, 500ms or 2m"),
        (["--duration", "0s"], "above 0"),
        (["--size", "much"], "BYTES or NAME=BYTES"),
        (["--rate", "-1"], "above 0"),
        (["--distribution", "normal"], "uniform, zipf"),
    ],
)
def test_invalid_bench_options_are_wrong_usage(run: Run, arguments: list[str], message: str) -> None:
    status, out, err = run("bench", *arguments)
    assert (status, out) == (2, "")
    assert message in err
    assert err.count("\n") == 1
