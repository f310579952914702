"""The state of a new key can come from an async function, which runs once for all calls that wait for the key."""

from __future__ import annotations

import functools
import math
from collections import Counter
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.errors import CallError, ConfigError, InvalidRequest
from swimring.service import NodeView, Request, Service
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.state.counter_cluster import grown

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.testing import SimCluster


class Pages:
    """A service whose states take a second to load, and who loads what."""

    def __init__(self) -> None:
        self.service = Service("pages")
        self.loading: Counter[str] = Counter()
        self.loaded: Counter[str] = Counter()
        self.most_at_once = 0
        self.fails = False
        pages = self.service.own_keys(str, initial=self.load, replicas=0)

        @self.service.on("get", idempotent=True)
        async def get(request: Request) -> str:
            return pages.of(request).state

        self.get = get

    async def load(self, key: str) -> str:
        self.loading[key] += 1
        self.most_at_once = max(self.most_at_once, self.loading[key])
        try:
            await trio.sleep(1)
            if self.fails:
                raise ValueError("no such page")
            self.loaded[key] += 1
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.01)  # closing a connection, say
            self.loading[key] -= 1
        return f"page {key}"


async def get(cluster: SimCluster, pages: Pages, key: str, *, patience: float, outcomes: list[object]) -> None:
    with trio.move_on_after(patience) as scope:
        try:
            outcomes.append(await cluster.awake[0].node.call(pages.get, key))
        except ValueError as error:
            outcomes.append(str(error))
    if scope.cancelled_caught:
        outcomes.append(None)


def test_one_load_serves_all_calls_that_wait(seed: int) -> None:
    async def scenario() -> None:
        pages, outcomes = Pages(), list[object]()
        async with open_sim_cluster() as cluster:
            await cluster.start(2, pages.service)
            await cluster.settled()
            async with trio.open_nursery() as nursery:
                for number in range(1_000):
                    patience = 0.5 if number % 2 else 9  # the deadline of one call is not that of the others
                    nursery.start_soon(
                        functools.partial(get, cluster, pages, "a", patience=patience, outcomes=outcomes)
                    )
        assert Counter(outcomes) == {"page a": 500, None: 500}
        assert pages.loaded == {"a": 1}

    run_simulation(scenario, seed=seed)


def test_a_load_ends_with_the_last_call_that_waits_and_the_next_call_loads_again(seed: int) -> None:
    async def scenario() -> None:
        pages, outcomes = Pages(), list[object]()
        async with open_sim_cluster() as cluster:
            await cluster.start(2, pages.service)
            await cluster.settled()
            for patience in (0.5, 0.5, 9):
                await get(cluster, pages, "a", patience=patience, outcomes=outcomes)
        assert outcomes == [None, None, "page a"]
        assert pages.loaded == {"a": 1}
        assert pages.most_at_once == 1

    run_simulation(scenario, seed=seed)


def test_all_calls_that_wait_get_the_failure_of_a_load_and_the_next_one_tries_again(seed: int) -> None:
    async def scenario() -> None:
        pages, outcomes = Pages(), list[object]()
        pages.fails = True
        async with open_sim_cluster() as cluster:
            await cluster.start(2, pages.service)
            await cluster.settled()
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(functools.partial(get, cluster, pages, "a", patience=9, outcomes=outcomes))
            pages.fails = False
            await get(cluster, pages, "a", patience=9, outcomes=outcomes)
        assert outcomes == ["no such page"] * 3 + ["page a"]

    run_simulation(scenario, seed=seed)


@pytest.mark.costly
def test_keys_are_loaded_once_at_a_time_and_only_for_calls_while_they_move(seed: int) -> None:
    async def scenario() -> None:
        pages, outcomes, rng = Pages(), list[object](), dice("loading", current_seed())
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(4, pages.service)
            await cluster.settled()

            async def call(key: str) -> None:
                asker = rng.choice(nodes[:2])
                await trio.sleep(rng.uniform(0, 3))
                outcomes.append(await asker.node.call(pages.get, key))

            async with trio.open_nursery() as nursery:
                for number in range(200):
                    nursery.start_soon(call, f"k{number % 20}")
                for moved in nodes[2:]:
                    await trio.sleep(rng.uniform(0, 1))
                    await moved.drain()
                    await moved.restart()
            await grown(cluster)
            loads = pages.loaded.total()
            await trio.sleep(60)  # keys in use were opened at their next owners, but no call has reached them there
        assert len(outcomes) == 200
        assert pages.most_at_once == 1
        assert pages.loaded.total() == loads

    run_simulation(scenario, seed=seed)


def in_a_dict(prefix: str = "none") -> dict[str, str]:
    return {"made": prefix}


@pytest.mark.parametrize(
    ("initial", "made"),
    [
        (dict, {}),
        (in_a_dict, {"made": "none"}),
        (functools.partial(in_a_dict, "part"), {"made": "part"}),
        (lambda: {"made": "nothing"}, {"made": "nothing"}),
        (lambda key: {"made": key}, {"made": "k"}),
        (lambda key, depth=1: {"made": key * depth}, {"made": "k"}),
    ],
)
def test_only_a_function_with_a_required_parameter_gets_the_key(
    initial: Callable[..., dict[str, str]], made: dict[str, str]
) -> None:
    assert Service("kv").own_keys(dict, initial=initial, replicas=0).make("k") == made


def test_a_load_that_calls_its_own_key_is_refused(seed: int) -> None:
    async def scenario() -> None:
        app = Service("kv")

        async def load(key: str) -> int:
            return await cluster.awake[0].node.call(get, key)

        numbers = app.own_keys(int, initial=load, replicas=0)

        @app.on("get", once=False)
        async def get(request: Request) -> int:
            return numbers.of(request).state

        async with open_sim_cluster() as cluster:
            await cluster.start(1, app)
            with trio.fail_after(1), pytest.raises(CallError, match="calls the key") as caught:
                await cluster.awake[0].node.call(get, "k")
            assert isinstance(caught.value, InvalidRequest)

    run_simulation(scenario, seed=seed)


def service_with(load: Callable[..., object]) -> tuple[Service, Any]:
    """Return a service whose keys begin with ``load``, and the handler that reads them."""
    app = Service("pages")
    pages = app.own_keys(str, initial=load, replicas=0)

    @app.on("get", idempotent=True)
    async def get(request: Request) -> str:
        return pages.of(request).state

    return app, get


def cancelled_loads(caplog: pytest.LogCaptureFixture) -> int:
    return [getattr(one, "event", "") for one in caplog.records].count("key.load_cancelled")


def test_a_load_with_two_parameters_gets_the_node_and_reaches_its_resources(seed: int) -> None:
    async def load(node: NodeView, key: str) -> str:
        assert node.owns(key)
        return f"{key} from {database.of(node)}"

    app, get = service_with(load)
    database = app.resource(lambda node: nullcontext(f"the pool of {node.name}"))

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(2, app, Service("other"))
            await cluster.settled()
            assert await nodes[0].node.call(get, "k") == f"k from the pool of {cluster.owner_of('k', app).name}"

    run_simulation(scenario, seed=seed)
    with pytest.raises(ConfigError, match="the node and the key"):
        service_with(lambda node, key, more: "")


@pytest.mark.parametrize(("patience", "served"), [(2, 18), (math.inf, 20)])
def test_a_load_that_hangs_is_logged_and_later_callers_begin_anew(
    seed: int, caplog: pytest.LogCaptureFixture, patience: float, served: int
) -> None:
    loads, outcomes = list[str](), list[str]()

    async def load(key: str) -> str:
        loads.append(key)
        await trio.sleep(math.inf if len(loads) == 1 else 0.1)
        return "page"

    app, get = service_with(load)

    async def visit(node: Any) -> None:
        with trio.move_on_after(patience):
            outcomes.append(await node.call(get, "k"))

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(2, app)
            await cluster.settled()
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(visit, nodes[number % 2].node)
                    await trio.sleep(1)

    run_simulation(scenario, seed=seed)
    assert len(outcomes) >= served
    assert (len(loads), cancelled_loads(caplog)) == (2, 1)


@pytest.mark.parametrize("is_a_call", [False, True])
def test_a_load_that_takes_longer_than_its_first_limit_still_ends(caplog: pytest.LogCaptureFixture, is_a_call) -> None:
    async def load(node: NodeView, key: str) -> str:
        return await (node.call(slow, None) if is_a_call else slow(None))

    app, get = service_with(load)

    @app.on("slow")
    async def slow(request: Request) -> str:
        await trio.sleep(45)
        return "page"

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            (only,) = await cluster.start(1, app)
            assert await only.node.call(get, "k") == "page"

    run_simulation(scenario, seed=1)
    assert cancelled_loads(caplog) == 1


def test_a_load_that_needs_its_own_key_through_others_is_refused_at_once(seed: int) -> None:
    async def load(node: NodeView, key: str) -> str:
        return await node.call(get, {"a": "b", "b": "c", "c": "a"}[key])

    app, get = service_with(load)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, app)
            await cluster.settled()
            with trio.fail_after(1), pytest.raises(InvalidRequest, match="calls the key"):
                await nodes[0].node.call(get, "a")

    run_simulation(scenario, seed=seed)
