"""Load on simulated clusters, and rules that hold at every event."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

import pytest
import trio
import trio.lowlevel

from swimring.errors import ConfigError
from swimring.service import Request, Service
from swimring.testing import (
    InvariantBroken,
    Outcome,
    SimCluster,
    each_node_trusts_itself,
    incarnations_come_from_their_owner,
    open_sim_cluster,
    run_simulation,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from swimring.node import Node
    from swimring.testing import Load

pytestmark = pytest.mark.slow


class Register:
    """A service that keeps each value on the node that got it, without a hand-off."""

    def __init__(self) -> None:
        self.service = service = Service("register")
        self.kept: dict[str, set[int]] = {}

        @service.on("put")
        async def put(request: Request, number: int) -> int:
            if number % 10 == 3:
                raise RuntimeError("a bug")
            self.kept.setdefault(request.node.name, set()).add(number)
            return number

        @service.on("has", idempotent=True)
        async def has(request: Request, number: int) -> bool:
            return number in self.kept.get(request.node.name, ())

        self.put, self.has = put, has

    async def write(self, node: Node, number: int) -> int:
        return await node.call(self.put, f"key {number}", number)

    async def read(self, node: Node, number: int, _acknowledged: int) -> bool:
        return await node.call(self.has, f"key {number}", number)


async def _under_load(seconds: float, *, crash: bool) -> Load[int]:
    register = Register()
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(3, register.service)
        await cluster.settled()
        cluster.check(each_node_trusts_itself, incarnations_come_from_their_owner)
        async with cluster.load(register.write, rate=20, check=register.read) as load:
            await trio.sleep(seconds)
            if crash:
                nodes[1].crash()
                await trio.sleep(seconds)
        return load


def test_a_load_counts_the_outcomes_of_its_calls(seed: int) -> None:
    load = run_simulation(_quiet, seed=seed)
    assert 400 < len(load.records) < 800
    assert load.acknowledged + load.failed == len(load.records)
    assert load.outcomes[Outcome.FAILED] == sum(record.number % 10 == 3 for record in load.records)
    assert load.failed_unexplained == 0
    assert load.lost == 0
    assert 0 < load.latency(0.5) <= load.latency(0.99) <= load.latency(1) < 0.1
    assert "acknowledged" in repr(load)


async def _quiet() -> Load[int]:
    return await _under_load(30.0, crash=False)


async def _broken() -> Load[int]:
    return await _under_load(15.0, crash=True)


def test_acknowledged_calls_without_effect_are_counted_as_lost(seed: int) -> None:
    load = run_simulation(_broken, seed=seed)
    assert load.lost > 0  # no copy of the state of the killed node was left
    assert load.failed_unexplained == 0


def test_calls_of_a_node_that_is_killed_are_void_and_errors_of_the_application_are_unexplained(seed: int) -> None:
    async def action(node: Node, number: int) -> None:
        if number % 2:
            raise ValueError(number)
        await trio.sleep(5)

    async def scenario() -> Load[None]:
        async with open_sim_cluster() as cluster:
            (one, _two) = await cluster.start(2)
            async with cluster.load(action, rate=10, patience=3) as load:
                await trio.sleep(10)
                one.crash()
            return load

    load = run_simulation(scenario, seed=seed)
    assert load.outcomes[Outcome.VOID] > 0
    assert load.outcomes[Outcome.UNEXPLAINED] > 0
    assert load.outcomes[Outcome.UNFINISHED] > 0
    assert load.acknowledged == 0
    with pytest.raises(ConfigError):
        load.latency(0.5)


@pytest.mark.parametrize(("rate", "patience"), [(0, 1), (-1, 1), (1, 0)])
@pytest.mark.swimring_allow_gaps
def test_a_load_without_rate_or_patience_is_refused(rate: float, patience: float) -> None:
    async def action(node: Node, number: int) -> None: ...

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            with pytest.raises(ConfigError, match="above 0"):
                async with cluster.load(action, rate=rate, patience=patience):
                    pass

    run_simulation(scenario, seed=0)


def test_an_invariant_that_does_not_hold_fails_the_test_at_that_moment(seed: int) -> None:
    def nobody_dies(cluster: SimCluster) -> Iterator[str]:
        yield from (f"{node.name} is down" for node in cluster.nodes if not node.running)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3)
            cluster.check(nobody_dies)
            await trio.sleep(5)
            nodes[1].crash()
            await trio.sleep(100)
            raise AssertionError("it should not get here")

    with pytest.raises(ExceptionGroup) as caught:
        run_simulation(scenario, seed=seed)
    error: BaseException = caught.value
    while isinstance(error, BaseExceptionGroup):
        (error,) = error.exceptions
    assert isinstance(error, InvariantBroken)
    assert error.at == pytest.approx(5, abs=1)
    assert "nobody_dies does not hold at" in str(error)
    assert error.wrong == ["n2 is down"]


@pytest.mark.swimring_allow_gaps
async def test_a_call_is_void_if_its_node_is_killed_before_its_task_begins(cluster):
    (node,) = await cluster.start(1)
    async with (
        cluster.load(pytest.fail, rate=1, only=[]) as load,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(load.call, node, 0)  # as the load does; on a real clock, a fault may be due with it
        node.crash()
    assert [record.outcome for record in load.records] == [Outcome.VOID]


async def _impatient_load(**options):
    """Return a load of calls that take a second, and the time that each handler had left at its beginning."""
    app, times_left = Service("slow"), []

    @app.on("work")
    async def work(request: Request) -> None:
        times_left.append(trio.current_effective_deadline() - trio.current_time())
        await trio.sleep(1)

    async with open_sim_cluster() as cluster:
        await cluster.start(1, app)
        async with cluster.load(lambda node, number: node.call(work, number), rate=100, **options) as load:
            await trio.sleep(1)
    return load, times_left


def _abandoned(load):
    return {record.number: record.latency for record in load.records if record.outcome is Outcome.ABANDONED}


def test_a_share_of_the_callers_gives_up_without_a_deadline_and_without_failing(seed):
    load, times_left = run_simulation(partial(_impatient_load, give_up=0.25, give_up_within=0.5), seed=seed)
    abandoned = _abandoned(load)
    assert 0.1 < len(abandoned) / len(load.records) < 0.45
    assert 0.05 < max(abandoned.values()) < 0.51
    assert (load.failed, load.acknowledged) == (0, len(load.records) - len(abandoned))
    assert min(times_left) > 59


def test_a_caller_gives_up_at_the_same_moment_when_other_calls_are_left_out():
    whole, _ = run_simulation(partial(_impatient_load, give_up=0.5), seed=0)
    number, latency = max(_abandoned(whole).items())
    reduced, _ = run_simulation(partial(_impatient_load, give_up=0.5, only=[number]), seed=0)
    assert _abandoned(reduced) == {number: pytest.approx(latency)}


async def test_a_call_that_ends_before_its_caller_gives_up_keeps_its_outcome(cluster):
    register = Register()
    await cluster.start(1, register.service)
    async with cluster.load(register.write, rate=20, give_up=1, give_up_within=10**9) as load:
        await trio.sleep(1)
    assert set(load.outcomes) == {Outcome.ACKNOWLEDGED, Outcome.FAILED}


@pytest.mark.parametrize(("name", "value"), [("give_up", -0.1), ("give_up", 20), ("give_up_within", 0)])
@pytest.mark.swimring_allow_gaps
async def test_a_wrong_option_for_giving_up_is_refused(cluster, name, value):
    with pytest.raises(ConfigError, match=name):
        async with cluster.load(Register().write, rate=1, **{name: value}):
            pass


class SoldOut(TypeError):
    pass


@pytest.mark.parametrize(
    ("error", "look", "fails"),
    [
        (TypeError, repr, True),
        (TypeError, lambda load: load.acknowledged, True),
        (TypeError, lambda load: load.failed_unexplained, False),
        (TypeError, lambda load: load.records, False),
        (SoldOut, repr, False),
        (RuntimeError, repr, False),
    ],
)
def test_an_error_of_programming_fails_a_test_that_does_not_look_at_the_errors(error, look, fails) -> None:
    app = Service("shop", errors=[SoldOut])

    @app.on("buy")
    async def buy(request: Request, number: int) -> None:
        if number == 1:
            raise error("of the second call")

    async def main() -> None:
        async with open_sim_cluster() as cluster:
            await cluster.start(1, app)
            async with cluster.load(lambda node, number: node.call(buy, "k", number), rate=50, only=[0, 1]) as load:
                await trio.sleep(1)
            look(load)

    failure = pytest.RaisesExc(AssertionError, match=r"call 1 of .*TypeError")
    with pytest.RaisesGroup(failure, flatten_subgroups=True) if fails else nullcontext():
        run_simulation(main, seed=0)
