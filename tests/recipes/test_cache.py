"""The cache, as its users call it."""

from __future__ import annotations

import itertools
import math
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import ConfigError, HandlerFailed, InvalidRequest, Service
from swimring.recipes import Cache, KeyValue
from swimring.recipes.cache.near_copies import NearCopies
from swimring.testing import dice, open_sim_cluster, run_simulation
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, node_at, simulated
from tests.support.suite.planted_bugs import seeds_from

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


class DatabaseDown(Exception):
    """What a load raises."""


class Source:
    """What is slow or broken behind a cache."""

    def __init__(self, *, takes: float = 1.0) -> None:
        self.takes = takes
        self.loads = self.running = 0
        self.broken = False
        self.values: dict[str, list[int]] = {}

    async def load(self, key: str) -> list[int] | None:
        self.loads += 1
        self.running += 1
        assert self.running == 1
        try:
            value = self.values.get(key)
            await trio.sleep(self.takes)
            if self.broken:
                raise DatabaseDown("no route")
            return value
        finally:
            self.running -= 1


@simulated
async def test_a_value_is_loaded_once_for_all_who_wait_on_any_node(network: SimulatedNetwork) -> None:
    source = Source()
    source.values["/home"] = [1]
    pages = Cache("pages", list[int], load=source.load, fresh_for=60)
    answers = []
    async with (
        node_at(network, "a", pages, cluster="test") as a,
        node_at(network, "b", pages, join=[f"a:{PORT}"]) as b,
        trio.open_nursery() as nursery,
    ):
        await a.wait_ring("pages", nodes=2)

        async def ask(number: int) -> None:
            answers.append(await pages.get(a if number % 2 else b, "/home"))

        for number in range(100):
            nursery.start_soon(ask, number)
        await trio.sleep(2)
        assert answers == [[1]] * 100
        await trio.sleep(40)
        await ask(1)
        assert source.loads == 1


@simulated
async def test_a_load_with_two_parameters_gets_the_node_and_so_reads_another_recipe(network: SimulatedNetwork) -> None:
    store = KeyValue("kv", str, replicas=1)
    copies = Cache("copies", str, load=store.get, fresh_for=60)
    async with node_at(network, "a", store, copies) as node:
        await store.put(node, "ada", "Ada")
        assert [await copies.get(node, key) for key in ("ada", "eve")] == ["Ada", None]


@simulated
async def test_a_load_inside_a_decorator_gets_the_key_alone(network: SimulatedNetwork) -> None:
    async def load(*args: str, **more: str) -> str:
        return " ".join([*args, *more])

    pages = Cache("pages", str, load=load, fresh_for=60)
    async with node_at(network, "a", pages) as node:
        assert await pages.get(node, "ada") == "ada"


def test_a_load_that_takes_neither_the_key_nor_node_and_key_is_an_error() -> None:
    async def nothing() -> None: ...

    async def too_much(node: object, key: str, more: int) -> None: ...

    for load in (nothing, too_much, "ada"):
        with pytest.raises(ConfigError, match=r"load: found .*; async def NAME\(key: str\)"):
            Cache("pages", str, load=load, fresh_for=60)  # type: ignore[arg-type]


@simulated
async def test_a_stale_value_is_returned_at_once_while_a_new_one_is_loaded(network: SimulatedNetwork) -> None:
    source = Source()
    pages = Cache("pages", list[int], load=source.load, fresh_for=10, stale_for=100)
    async with node_at(network, "a", pages) as node:
        source.values["/"] = [1]
        assert await pages.get(node, "/") == [1]
        source.values["/"] = [2]
        await trio.sleep(20)
        with trio.fail_after(0.5):
            assert await pages.get(node, "/") == [1]
        await trio.sleep(2)
        assert await pages.get(node, "/") == [2]
        await trio.sleep(8.5)  # in the last fifth of its time a value is refreshed ahead
        assert await pages.get(node, "/") == [2]
        await trio.sleep(1.1)
        assert source.loads == 3
        source.broken = True
        await trio.sleep(20)
        for _ in range(5):
            assert await pages.get(node, "/") == [2]  # before an error
            await trio.sleep(0.4)
        assert source.loads == 4


@simulated
async def test_without_a_stale_time_callers_wait_and_get_the_error_of_the_load(network: SimulatedNetwork) -> None:
    source = Source()
    source.broken = True
    pages = Cache("pages", list[int], load=source.load, fresh_for=10, errors=[DatabaseDown])
    async with node_at(network, "a", pages) as node:
        for _ in range(3):  # the error is kept for a second
            with pytest.raises(DatabaseDown, match="no route"):
                await pages.get(node, "/")
        assert source.loads == 1
        await trio.sleep(1)
        source.broken = False
        assert await pages.get(node, "/") is None
        source.values["/"] = [1]
        assert await pages.get(node, "/") is None  # that there is none is a result, for 5 s
        await trio.sleep(5)
        assert await pages.get(node, "/") == [1]


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, GeneratorExit])
@simulated
async def test_a_load_that_exits_fails_its_callers_and_the_node_goes_on(
    network: SimulatedNetwork, error: type[BaseException]
) -> None:
    async def load(key: str) -> str:
        if key == "exit":
            raise error
        return key

    pages = Cache("pages", str, load=load, fresh_for=10)
    async with node_at(network, "a", pages) as node:
        with pytest.raises(HandlerFailed, match=error.__name__):
            await pages.get(node, "exit")
        assert await pages.get(node, "/") == "/"


@pytest.mark.parametrize(
    ("value", "says"), [("text", "found str 'text', allowed is list"), ([2**60] * 60_000, "at most 524288 are stored")]
)
@simulated
async def test_a_load_whose_value_cannot_be_kept_has_failed(
    network: SimulatedNetwork, value: list[int], says: str
) -> None:
    source = Source()
    pages = Cache("pages", list[int], load=source.load, fresh_for=10, stale_for=10)
    async with node_at(network, "a", pages) as node:
        source.values["/"] = [1]
        assert await pages.get(node, "/") == [1]
        source.values["/"] = value
        await trio.sleep(11)
        for _ in range(3):  # the stale value, before an error
            assert await pages.get(node, "/") == [1]
            await trio.sleep(2)
        await trio.sleep(10)
        for _ in range(3):
            with pytest.raises(HandlerFailed, match=says):
                await pages.get(node, "/")
            await trio.sleep(2)


@simulated
async def test_a_load_ends_with_its_last_caller_and_begins_again_after_an_invalidation(
    network: SimulatedNetwork,
) -> None:
    source = Source(takes=5)
    pages = Cache("pages", list[int], load=source.load, fresh_for=60)
    async with node_at(network, "a", pages) as node:
        with trio.move_on_after(1):
            await pages.get(node, "/")
        await trio.sleep(0.1)
        assert (source.loads, source.running) == (1, 0)
        source.values["/"] = [1]
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                assert await pages.get(node, "/") == [2]

            nursery.start_soon(ask)
            await trio.sleep(1)
            source.values["/"] = [2]
            await pages.invalidate(node, "/")
        assert source.loads == 3


@simulated
async def test_no_call_gets_the_old_value_after_an_invalidation_and_no_load_goes_on_for_ever(
    network: SimulatedNetwork,
) -> None:
    source = Source(takes=2)
    pages = Cache("pages", list[int], load=source.load, fresh_for=3600)
    async with node_at(network, "a", pages) as node, trio.open_nursery() as nursery:
        source.values["/"] = [0]
        nursery.start_soon(pages.get, node, "/")
        for value in range(1, 9):
            await trio.sleep(1)
            source.values["/"] = [value]
            await pages.invalidate(node, "/")
            nursery.start_soon(pages.get, node, "/")
        assert await pages.get(node, "/") == [8]
        await trio.sleep(10)
        assert await pages.get(node, "/") == [8]
        assert source.loads < 15


@simulated
async def test_a_refresh_that_hangs_ends_when_no_caller_waits_for_it(network: SimulatedNetwork) -> None:
    source = Source(takes=0)
    pages = Cache("pages", list[int], load=source.load, fresh_for=10, stale_for=10)
    async with node_at(network, "a", pages) as node:
        source.values["/"] = [1]
        await pages.get(node, "/")
        source.takes = math.inf
        await trio.sleep(15)
        assert await pages.get(node, "/") == [1]
        await trio.sleep(15)
        with trio.move_on_after(1) as patience:
            await pages.get(node, "/")
        assert patience.cancelled_caught
        source.takes = 0
        assert await pages.get(node, "/") == [1]


@in_virtual_time
async def test_a_value_from_a_node_whose_clock_was_ahead_does_not_stay_for_longer() -> None:
    source = Source(takes=0)
    source.values["/"] = [1]
    pages = Cache("pages", list[int], load=source.load, fresh_for=10)
    async with open_sim_cluster() as cluster:
        await cluster.start(2, pages)
        await cluster.settled()
        owner = cluster.owner_of("/", pages)
        owner.node.host.clock.skew += 3600  # type: ignore[attr-defined] # a simulated host
        assert await pages.get(owner.node, "/") == [1]
        await owner.drain()
        (other,) = cluster.running
        assert await pages.get(other.node, "/") == [1]
        assert source.loads == 1
        source.values["/"] = [2]
        await trio.sleep(11)
        assert await pages.get(other.node, "/") == [2]


@simulated
async def test_a_caller_does_not_join_a_load_that_is_being_cancelled(network: SimulatedNetwork) -> None:
    async def load(key: str) -> str:
        try:
            await trio.sleep(1)
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(1)  # returns a connection
        return key

    pages = Cache("pages", str, load=load, fresh_for=60)
    async with node_at(network, "a", pages) as node:
        with trio.move_on_after(0.5):
            await pages.get(node, "/")
        assert await pages.get(node, "/") == "/"


async def change_and_read(seed: int) -> list[str]:
    """Change a value and invalidate it while nodes with near copies read it; return old values that stay."""
    source, rng, wrong = Source(takes=0.0), dice("changes", seed), []
    source.values["/"] = [0]
    pages = Cache("pages", list[int], load=source.load, fresh_for=60, near_for=30)
    async with open_sim_cluster(seed=seed) as cluster:
        nodes = await cluster.start(3, pages)
        await cluster.settled()
        with cluster.network.latency(0.05, 0.4):
            async with trio.open_nursery() as nursery:

                async def read(number: int) -> None:
                    while True:
                        await pages.get(nodes[number].node, "/")
                        await trio.sleep(0.05)

                for number in range(3):
                    nursery.start_soon(read, number)
                for value in range(1, 10):
                    await trio.sleep(rng.uniform(0.1, 1))  # often while values are fetched
                    source.values["/"] = [value]
                    await pages.invalidate(nodes[value % 3].node, "/")
                await trio.sleep(5)
                found = {one.name: await pages.get(one.node, "/") for one in nodes}
                wrong += [f"{name} still has {value}" for name, value in found.items() if value != [9]]
                nursery.cancel_scope.cancel()
        assert source.loads < 40  # of some hundred reads
    return wrong


def test_near_copies_save_calls_and_end_when_a_value_is_invalidated(seed: int) -> None:
    assert run_simulation(change_and_read, seed, seed=seed) == []


@pytest.mark.slow
def test_a_near_copy_that_is_stored_after_its_invalidation_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    put = NearCopies.put

    def put_always(self, key, value, *, known):
        put(self, key, value, known=known._replace(invalidations=self._invalidations))

    monkeypatch.setattr(NearCopies, "put", put_always)
    assert any(run_simulation(change_and_read, seed, seed=seed) for seed in seeds_from(82))


@simulated
async def test_a_wrong_key_gets_the_same_error_with_and_without_near_copies(network: SimulatedNetwork) -> None:
    near, far = (Cache(f"for{time}", list[int], load=Source().load, fresh_for=60, near_for=time) for time in (5, 0))
    async with node_at(network, "a", near, far) as node:
        for key in (7.5, "\udce9"):
            for pages in (near, far):
                with pytest.raises(InvalidRequest, match="key"):
                    await pages.get(node, key)  # type: ignore[arg-type]


@simulated
async def test_a_node_that_invalidates_a_value_sees_the_new_one_at_once(network: SimulatedNetwork) -> None:
    source = Source(takes=0)
    pages = Cache("pages", list[int], load=source.load, fresh_for=60, near_for=30)
    async with node_at(network, "a", pages) as node:
        for value, caller in (([1], node), ([2], node), ([3], node.within(5))):
            source.values["/"] = value
            await pages.invalidate(caller, "/")
            assert await pages.get(node, "/") == value


@simulated
async def test_a_caller_that_joins_a_load_which_is_too_old_gets_the_next_one(network: SimulatedNetwork) -> None:
    source = Source(takes=5)
    source.values["/"] = [1]
    pages = Cache("pages", list[int], load=source.load, fresh_for=2)
    async with node_at(network, "a", pages) as node, trio.open_nursery() as nursery:

        async def ask(after: float, expected: list[int]) -> None:
            await trio.sleep(after)
            assert await pages.get(node, "/") == expected

        for after, expected in ((0, [1]), (1.5, [1]), (3, [2]), (4, [2])):
            nursery.start_soon(ask, after, expected)
        await trio.sleep(0.5)
        source.values["/"] = [2]
    assert source.loads == 2


@in_virtual_time
async def test_an_answer_that_was_on_its_way_for_long_makes_no_near_copy() -> None:
    source = Source(takes=0.5)
    source.values["/"] = [1]
    pages = Cache("pages", list[int], load=source.load, fresh_for=1, near_for=1)
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(2, pages)
        await cluster.settled()
        asker = next(one for one in nodes if one is not cluster.owner_of("/"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pages.get, asker.node, "/")
            await trio.sleep(0.3)
            source.values["/"] = [2]
            asker.pause()
            await trio.sleep(2.5)
            asker.resume()
        assert await pages.get(asker.node, "/") == [2]


@simulated
async def test_a_caller_that_changes_a_near_copy_changes_its_own(network: SimulatedNetwork) -> None:
    source = Source()
    source.values["/"] = [1]
    pages = Cache("pages", list[int], load=source.load, fresh_for=60, near_for=30)
    async with node_at(network, "a", pages) as node:
        for _ in range(3):
            found = await pages.get(node, "/")
            assert found == [1]
            found.append(2)
        assert source.loads == 1


def test_the_times_of_a_cache_are_checked() -> None:
    with pytest.raises(ConfigError, match="fresh_for"):
        Cache("pages", str, load=Source().load, fresh_for=0)  # type: ignore[arg-type]


async def visit_each_second(node, pages, *, limit, times):
    """Return whether each caller was served within ``limit`` seconds."""
    served = [False] * times

    async def visit(number):
        with trio.move_on_after(limit):
            served[number] = await pages.get(node, "/") == "page"

    async with trio.open_nursery() as nursery:
        for number in range(times):
            nursery.start_soon(visit, number)
            await trio.sleep(1)
    return served


@simulated
@pytest.mark.parametrize("can_be_cancelled", [True, False])
@pytest.mark.parametrize(("limit", "unserved"), [(2.5, 1), (math.inf, 0)])
async def test_a_load_that_hangs_does_not_keep_later_callers_waiting(
    network, caplog, can_be_cancelled, limit, unserved
):
    loads = itertools.count()

    async def load(key):
        if not next(loads):
            with trio.CancelScope(shield=not can_be_cancelled):
                await trio.sleep(100)
        return "page"

    pages = Cache("pages", str, load=load, fresh_for=timedelta(minutes=10))
    async with node_at(network, "a", pages) as node:
        began = trio.current_time()
        assert (await visit_each_second(node, pages, limit=limit, times=5)).count(False) == unserved
        assert trio.current_time() - began < 61
        await trio.sleep(100)
    assert "the load of '/' in pages was cancelled" in caplog.text


@simulated
async def test_a_load_that_is_slower_than_each_caller_still_ends(network):
    async def load(key):
        await trio.sleep(5)
        return "page"

    pages = Cache("pages", str, load=load, fresh_for=600)
    async with node_at(network, "a", pages) as node:
        assert all((await visit_each_second(node, pages, limit=2.5, times=20))[15:])


@simulated
async def test_a_load_fails_after_its_own_limit(network):
    pages = Cache("pages", list[int], load=Source(takes=math.inf).load, fresh_for=60, load_within=timedelta(seconds=3))
    async with node_at(network, "a", pages) as node:
        with trio.fail_after(4), pytest.raises(TimeoutError, match="took more than 3 s"):
            await pages.get(node, "/")


@simulated
@pytest.mark.parametrize("circle", [1, 2, 5])
async def test_a_load_that_needs_its_own_key_is_refused_at_once(network, circle):
    app = Service("app")

    @app.on("relay")
    async def relay(request) -> str | None:
        return await pages.get(request.node, request.key)

    async def load(node, key):
        return await node.call(relay, (int(key) + 1) % circle)

    pages = Cache("pages", str, load=load, fresh_for=60, near_for=1)
    async with (
        node_at(network, "a", pages, app, cluster="test") as a,
        node_at(network, "b", pages, app, join=[f"a:{PORT}"]) as b,
    ):
        await b.wait_ring("pages", nodes=2)
        with trio.fail_after(0.5), pytest.raises(InvalidRequest, match="would wait for itself"):
            await pages.get(a, 0)


def test_a_value_that_an_earlier_version_of_its_type_has_left_is_loaded_again(seed):
    async def load_number(_key):
        return 7

    async def load_text(_key):
        return "seven"

    old, new = Cache("c", int, load=load_number, fresh_for=60), Cache("c", str, load=load_text, fresh_for=60)

    async def scenario():
        async with open_sim_cluster() as cluster:
            [first] = await cluster.start(1, old)
            assert await old.get(first.node, "k") == 7
            [second] = await cluster.start(1, new)
            await first.drain()
            return await new.get(second.node, "k")

    assert run_simulation(scenario, seed=seed) == "seven"
