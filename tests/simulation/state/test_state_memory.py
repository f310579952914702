"""Bounds of the memory for states: which keys are refused, when, and what is never lost."""

from __future__ import annotations

import pytest
import trio

from swimring.errors import Overloaded, StateMemoryFull
from swimring.service import Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

pytestmark = pytest.mark.costly

LARGE = 100_000
ROOM = 16 * LARGE


class Texts:
    """A service whose states have a given size."""

    def __init__(self, name: str = "texts", **options: object) -> None:
        self.service = Service(name)
        self.owned = self.service.own_keys(str, **{"replicas": 0} | options)  # type: ignore[call-overload]
        self.handled: list[str | bytes | None] = []

        @self.service.on("keep", once=False)
        async def keep(request: Request, size: int) -> None:
            self.handled.append(request.key)
            self.owned.of(request).state = "x" * size
            await self.owned.of(request).checkpoint()

        @self.service.on("change", once=False)
        async def change(request: Request, size: int) -> None:
            self.owned.of(request).state = "x" * size

        @self.service.on("size", idempotent=True)
        async def size(request: Request) -> int:
            return len(self.owned.of(request).state)

        @self.service.on("copy", idempotent=True)
        async def copy(request: Request) -> None:
            await self.owned.of(request).checkpoint()

        @self.service.on("remind", once=False)
        async def remind(request: Request, size: int) -> None:
            self.owned.of(request).state = "x" * size
            await self.owned.of(request).remind("look", after=120)

        self.reminded: set[str | bytes | None] = set()

        @self.owned.on_reminder("look", once=False)
        async def look(request: Request, reminder: Reminder) -> None:
            assert reminder.late < 30
            self.reminded.add(request.key)

        self.remind = remind
        self.keep, self.change, self.size, self.copy = keep, change, size, copy


@pytest.mark.quick
def test_a_new_key_without_capacity_is_refused_at_once_and_before_its_handler_runs(seed: int) -> None:
    async def scenario() -> None:
        texts = Texts()
        async with open_sim_cluster() as cluster:
            (owner, asker) = [
                *await cluster.start(1, texts.service, state_memory=ROOM),
                *await cluster.start(1, weight=0),
            ]
            await cluster.settled()
            for number in range(15):
                await asker.node.call(texts.keep, f"k{number}", LARGE)
            began, handled = trio.current_time(), len(texts.handled)
            with pytest.raises(StateMemoryFull) as refused:
                await asker.node.call(texts.keep, "new", 1)
            assert trio.current_time() - began < 1
            assert (len(texts.handled), refused.value.maybe_executed, refused.value.owner) == (
                handled,
                False,
                owner.name,
            )
            assert await asker.node.call(texts.size, "new") == 0
            with pytest.raises(StateMemoryFull) as raised:
                await asker.node.call(texts.copy, "new")
            assert raised.value.maybe_executed
            await asker.node.call(texts.keep, "k1", LARGE + 1_000)
            assert await asker.node.call(texts.size, "k1") == LARGE + 1_000

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
def test_a_state_that_was_never_checkpointed_is_not_lost_when_the_memory_is_full(seed: int) -> None:
    async def scenario() -> None:
        texts = Texts(idle=5.0, sync=False)
        async with open_sim_cluster() as cluster:
            (first,) = await cluster.start(1, texts.service, state_memory=ROOM)
            for number in range(20):
                await first.node.call(texts.change, f"k{number}", LARGE)
            await trio.sleep(10)
            with pytest.raises(StateMemoryFull):
                await first.node.call(texts.change, "new", 1)
            assert [await first.node.call(texts.size, f"k{number}") for number in range(20)] == [LARGE] * 20

    run_simulation(scenario, seed=seed)


def test_reminders_of_existing_keys_run_when_the_memory_of_their_owner_is_full(seed: int) -> None:
    async def scenario() -> None:
        texts = Texts()
        async with open_sim_cluster() as cluster:
            (first,) = await cluster.start(1, texts.service)
            keys = [f"k{number}" for number in range(24)]
            for key in keys:
                await first.node.call(texts.remind, key, LARGE)
            await trio.sleep(40)  # the next owner opens keys early that were called just before
            (small,) = await cluster.start(1, texts.service, state_memory=4 * LARGE)
            await cluster.settled()
            await trio.sleep(40)
            assert len(small.node.ownership.store) < 5
            assert texts.reminded == set()
            await trio.sleep(70)
            assert texts.reminded == set(keys)

    run_simulation(scenario, seed=seed)


def test_a_new_key_is_refused_while_too_few_replicas_have_capacity(seed: int) -> None:
    async def scenario() -> None:
        texts, other = Texts(replicas=1), Texts("other")
        async with open_sim_cluster() as cluster:
            small = (await cluster.start(1, texts.service, other.service, state_memory=ROOM))[0]
            await cluster.start(1, texts.service, state_memory=10 * ROOM)
            await cluster.settled()
            await trio.sleep(20)
            mine = [f"k{n}" for n in range(100) if cluster.owner_of(f"k{n}", other.service) is small]
            for key in mine[:16]:
                await small.node.call(other.keep, key, LARGE - 1_000)
            await trio.sleep(5)
            for key in ("a", "b", "c", "d"):
                with pytest.raises(StateMemoryFull):
                    await small.node.call(texts.keep, key, 1)
            await cluster.start(1, texts.service, state_memory=10 * ROOM)
            await cluster.settled()
            await trio.sleep(20)
            elsewhere = next(key for key in mine if cluster.owner_of(key, texts.service) is not small)
            await small.node.call(texts.keep, elsewhere, 1)

    run_simulation(scenario, seed=seed)


def test_a_state_that_was_made_for_a_cache_outlives_the_closing_of_its_key(seed: int) -> None:
    made = list[str]()
    app = Service("pages")

    def render(key: str) -> str:
        made.append(key)
        return key.upper()

    pages = app.own_keys(str, initial=render, idle=5.0, evict=True, forget_after=100.0)

    @app.on("get", idempotent=True)
    async def get(request: Request) -> str:
        return pages.of(request).state

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            (node,) = await cluster.start(1, app)
            for pause in (10.0, 10.0, 120.0):
                assert await node.node.call(get, "a") == "A"
                await trio.sleep(pause)
            assert made == ["a"]
            assert await node.node.call(get, "a") == "A"
            assert made == ["a", "a"]

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
def test_only_states_that_may_be_evicted_free_space_for_others(seed: int) -> None:
    async def scenario() -> None:
        pages, links = Texts("pages", evict=True, forget_after=3600.0), Texts("links")
        async with open_sim_cluster() as cluster:
            (node,) = await cluster.start(1, pages.service, links.service, state_memory=ROOM)
            for number in range(40):
                await node.node.call(pages.keep, f"p{number}", LARGE)
            assert [await node.node.call(pages.size, f"p{number}") for number in (0, 39)] == [0, LARGE]
            for number in range(14):
                await node.node.call(links.keep, f"l{number}", LARGE)
            assert [await node.node.call(links.size, f"l{number}") for number in range(14)] == [LARGE] * 14
            assert node.node.ownership_statistics().copy_bytes <= ROOM * 15 / 16
            with pytest.raises(Overloaded, match="no room"):
                await node.node.call(links.keep, "l0", 3 * LARGE)

    run_simulation(scenario, seed=seed)
