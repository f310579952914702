"""Recipes as clients use them, on asyncio and on Trio."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from functools import partial

import anyio
import anyio.lowlevel
import pytest

from swimring import NodeClosed, open_node
from swimring.client import Mesh, connect
from swimring.recipes import (
    Cache,
    Conflict,
    KeyValue,
    Locked,
    Locks,
    Message,
    Presence,
    Registry,
    Run,
    Schedule,
    SetFull,
    Sets,
    SortedSets,
    Topics,
)
from tests.support.system.trio_thread import open_in_thread

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

store = KeyValue("kv", str, replicas=1)
hits = KeyValue("hits", int, replicas=1)
locks = Locks("locks", replicas=1)
news = Topics("news", str, keep=1)
room = Presence("room", str)
registry = Registry("registry")
tags = Sets("tags", str, replicas=1)
scores = SortedSets("scores", str, replicas=1)


jobs = Schedule("jobs", replicas=1)


@jobs.run("copy", every=86_400)
async def copy(run: Run) -> None:
    await store.put(run.node, "copied", run.name)


def test_recipes_do_not_load_trio() -> None:
    program = "import sys, swimring.recipes; sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


async def load(key: str) -> str | None:
    return key.upper() if key.isalpha() else None


pages = Cache("pages", str, load=load, fresh_for=60, near_for=5)


async def test_recipes() -> None:
    with open_in_thread(lambda: open_node(store, hits, locks, pages, news, tags, scores, listen="127.0.0.1:0")) as node:
        await use(str(node.me.address))


async def use_sets(mesh: Mesh) -> None:
    assert await tags.add(mesh, "one", "a", "b") + await tags.add(mesh, "two", "b", "c") == 4
    assert await tags.intersection(mesh, "one", "two") == {"b"}
    with pytest.raises(SetFull):
        await tags.add(mesh, "one", "x" * 300_000)
    await scores.add(mesh, "game", {"ada": 3, "bob": 5})
    assert await scores.increment(mesh, "game", "ada", 4) == 7
    assert await scores.top(mesh, "game", 1) == [("ada", 7)]


async def use(address: str) -> None:
    async with connect(address) as mesh:
        await use_sets(mesh)
        version = await store.put(mesh, "ada", "Ada")
        with pytest.raises(Conflict):
            await store.put(mesh, "ada", "Eve", expect=0)
        assert await store.put_many(mesh, {f"k{number}": "x" for number in range(100)})
        assert len(await store.get_many(mesh, [f"k{number}" for number in range(200)])) == 100
        assert await hits.add(mesh, "/home", 2) == 2
        async with store.watch(mesh, "ada") as values:
            assert await anext(values) == "Ada"
            await store.put(mesh, "ada", "Ada L.", expect=version)
            assert await anext(values) == "Ada L."
        assert {key async for key in store.keys(mesh, prefix="a")} == {"ada"}
        assert await store.delete(mesh, "ada")
        assert [await pages.get(mesh, key) for key in ("ada", "ada", "7")] == ["ADA", "ADA", None]
        await pages.invalidate(mesh, "ada")
        async with locks.hold(mesh, "leader"):
            assert await locks.holder(mesh, "leader")
            with pytest.raises(Locked):
                async with locks.hold(mesh, "leader", wait=False):
                    raise AssertionError("this never runs")
        with pytest.raises(ZeroDivisionError):
            async with locks.hold(mesh, "leader", wait=False):
                _ = 1 / 0
        await news.publish(mesh, "sport/tennis", "old")
        async with news.subscribe(mesh, "sport/+", last=1) as messages:
            await news.publish(mesh, "sport/tennis", "new")
            assert [await anext(messages), await anext(messages)] == [
                Message("sport/tennis", "old"),
                Message("sport/tennis", "new"),
            ]


async def test_presence() -> None:
    with open_in_thread(lambda: open_node(room, registry, listen="127.0.0.1:0")) as node:
        await meet(str(node.me.address))


async def meet(address: str) -> None:
    async with connect(address) as mesh:
        async with room.watch(mesh, "lobby") as changes, room.join(mesh, "lobby", "ada", "Ada") as me:
            await me.update("Ada L.")
            assert await room.people(mesh, "lobby") == {"ada": "Ada L."}
            with pytest.raises(ZeroDivisionError):
                async with room.join(mesh, "lobby", "bob", "Bob"):
                    _ = 1 / 0
            assert await room.people(mesh, "lobby") == {"ada": "Ada L."}
            while (change := await anext(changes)).present != {"ada": "Ada L."}:
                assert not change.left.keys() - {"bob"}
        async with registry.announce(
            mesh, "db", "10.0.0.5:5432", tags={"role": "primary"}, check=anyio.lowlevel.checkpoint
        ):
            assert [one.address for one in await registry.find(mesh, "db", role="primary")] == ["10.0.0.5:5432"]
        assert await registry.find(mesh, "db") == []


async def test_a_cancelled_client_gives_back_what_it_has() -> None:
    with open_in_thread(lambda: open_node(locks, room, listen="127.0.0.1:0")) as node:
        await cancel_clients(str(node.me.address))


async def cancel_clients(address: str) -> None:
    held = anyio.Event()

    async def stay(name: str) -> None:
        async with connect(address) as mesh, room.join(mesh, "lobby", name, name), locks.hold(mesh, "leader"):
            held.set()
            await anyio.sleep_forever()

    async with connect(address) as mesh:
        async with anyio.create_task_group() as clients:
            clients.start_soon(stay, "ada")
            clients.start_soon(stay, "bob")
            await held.wait()
            clients.cancel_scope.cancel()
        assert await locks.holders(mesh, "leader") == []
        assert await room.people(mesh, "lobby") == {}


async def test_jobs() -> None:
    with open_in_thread(lambda: open_node(store, jobs, listen="127.0.0.1:0")) as node:
        await start_a_job(str(node.me.address))


async def start_a_job(address: str) -> None:
    async with connect(address) as mesh, store.watch(mesh, "copied") as values:
        assert await anext(values) is None
        await jobs.start(mesh, "copy")
        assert await anext(values) == "copy"
        found = await jobs.statuses(mesh)
        assert (found["copy"].last or found["copy"].running) is not None
        with pytest.raises(LookupError):
            await jobs.start(mesh, "paste")


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_task_of_asyncio_that_is_cancelled_during_a_release_frees_the_lock() -> None:
    async def hold(mesh: Mesh, name: str, turns: int) -> None:
        async with locks.hold(mesh, name):
            task = asyncio.current_task()

            def cancel_after(left: int) -> None:
                asyncio.get_running_loop().call_soon(partial(cancel_after, left - 1) if left else task.cancel)

            cancel_after(turns)

    with open_in_thread(lambda: open_node(locks, listen="127.0.0.1:0")) as node:
        async with connect(str(node.me.address)) as mesh:
            for turns in range(12):
                await asyncio.wait([asyncio.create_task(hold(mesh, f"lock {turns}", turns))])
                assert await locks.holder(mesh, f"lock {turns}") is None


async def test_a_client_waits_at_its_end_for_a_clean_up() -> None:
    with open_in_thread(lambda: open_node(store, listen="127.0.0.1:0")) as node:
        async with connect(str(node.me.address)) as mesh:

            async def clean_up() -> None:
                for step in ("begun", "done"):
                    await store.put(mesh, "clean-up", step)

            mesh.detach(clean_up)
        with pytest.raises(NodeClosed):
            mesh.detach(clean_up)
        async with connect(str(node.me.address)) as mesh:
            assert await store.get(mesh, "clean-up") == "done"


async def test_a_prefix_is_watched() -> None:
    with open_in_thread(lambda: open_node(store, listen="127.0.0.1:0")) as node:
        async with connect(str(node.me.address)) as mesh, store.watch_prefix(mesh, "a") as changes:
            assert await anext(changes) == {}
            await store.put(mesh, "ada", "Ada")
            assert await anext(changes) == {"ada": "Ada"}
