"""The public face of the recipes as mypy --strict and pyright strict see it. Checked, not run."""
# pyright: reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, assert_type

from swimring.recipes import (
    Cache,
    Entry,
    Holder,
    Instance,
    JobStatus,
    KeyValue,
    Locks,
    Message,
    Missed,
    Presence,
    PresenceChange,
    Registry,
    Run,
    Schedule,
    Sets,
    SortedSets,
    Step,
    Topics,
    WorkflowRun,
    Workflows,
)

if TYPE_CHECKING:
    from swimring import Caller, Node, Request
    from swimring.client import Mesh


@dataclass(frozen=True)
class Profile:
    name: str


store = KeyValue("kv", Profile, replicas=1)
hits = KeyValue("hits", int, replicas=1)
locks = Locks("locks", replicas=1)
news = Topics("news", Profile, keep=10)


async def values_have_their_type(node: Node, mesh: Mesh, request: Request, caller: Caller) -> None:
    assert_type(store, KeyValue[Profile])
    assert_type(await store.get(node, "ada"), Profile | None)
    assert_type(await store.entry(mesh, "ada"), Entry[Profile] | None)
    assert_type(await store.get_many(request.node, ["ada"]), dict[str, Profile])
    assert_type(await store.put(caller, "ada", Profile("Ada"), expect=0), int)
    await store.put(node, "ada", 3)  # type: ignore[arg-type]
    assert_type(await hits.add(node, "/home"), int)
    await store.add(node, "ada")  # type: ignore[misc]
    async with store.watch(node, "ada") as profiles:
        assert_type(await anext(profiles), Profile | None)


async def a_lock_has_a_fence(mesh: Mesh) -> None:
    async with locks.hold(mesh, "invoice:7", wait=False) as lock:
        assert_type(lock.fence.number, int)
    assert_type(await locks.holder(mesh, "leader"), Holder | None)


async def render(key: str) -> Profile | None:
    return Profile(key)


pages = Cache("pages", Profile, load=render, fresh_for=60)


async def cached_values_have_their_type(node: Node) -> None:
    assert_type(await pages.get(node, "/home"), Profile | None)


people = Sets("people", Profile, replicas=1)
scores = SortedSets("scores", Profile, replicas=1)


async def members_have_their_type(node: Node, mesh: Mesh) -> None:
    assert_type(people, Sets[Profile])
    assert_type(await people.add(node, "team", Profile("Ada"), Profile("Bob")), int)
    await people.add(node, "team", "Ada")  # type: ignore[arg-type]
    assert_type(await people.intersection(mesh, "team", "board"), set[Profile])
    await scores.add(node, "game", {Profile("Ada"): 3})
    assert_type(await scores.top(mesh, "game", 10), list[tuple[Profile, float]])
    assert_type(await scores.rank(mesh, "game", Profile("Ada")), int | None)


async def messages_have_their_type(node: Node, mesh: Mesh, request: Request) -> None:
    assert_type(news, Topics[Profile])
    await news.publish(mesh, "sport/tennis", Profile("Ada"))
    await news.publish(request.node, "sport/tennis", "Ada")  # type: ignore[arg-type]
    async with news.subscribe(node, "sport/+", "chess/#", last=10) as messages:
        async for message in messages:
            match message:
                case Message(topic=topic, payload=profile):
                    assert_type(topic, str)
                    assert_type(profile, Profile)
                case Missed(count=count):
                    assert_type(count, int)


room = Presence("room", Profile)


async def people_have_their_type(node: Node, mesh: Mesh, request: Request) -> None:
    assert_type(await room.people(request.node, "lobby"), dict[str, Profile])
    async with room.join(mesh, "lobby", "ada", Profile("Ada")) as me, room.watch(node, "lobby") as changes:
        await me.update(Profile("Ada L."))
        await me.update("Ada")  # type: ignore[arg-type]
        async for change in changes:
            assert_type(change, PresenceChange[Profile])


registry = Registry("registry")


async def instances_have_their_type(node: Node, mesh: Mesh) -> None:
    async with registry.announce(mesh, "db", "10.0.0.5:5432", tags={"role": "primary"}):
        assert_type(await registry.find(node, "db", role="primary"), list[Instance])
        await registry.find(node, "db", role=1)  # type: ignore[arg-type]


jobs = Schedule("jobs", replicas=1)


@jobs.run("nightly", "0 3 * * *", missed="all", late=3600)
async def nightly(run: Run) -> None:
    assert_type(run.fence.number, int)
    await run.save({"page": 5})
    await store.put(run.node, "ada", Profile("Ada"))


@jobs.run("daily", every=86_400, missed="never")  # type: ignore[arg-type]
async def daily(run: Run) -> None: ...


async def jobs_have_a_status(mesh: Mesh) -> None:
    await jobs.start(mesh, "nightly")
    assert_type(await jobs.status(mesh, "nightly"), JobStatus | None)
    assert_type(await jobs.statuses(mesh), dict[str, JobStatus])


orders = Workflows("orders")
approved = orders.signal("approved", str)


async def charge(step: Step, cents: int) -> Profile:
    return Profile(f"{step.id} {cents}")


@orders.workflow("purchase")
async def purchase(run: WorkflowRun, cents: int) -> bytes:
    assert_type(await run.step(charge, cents), Profile)
    assert_type(await run.wait(approved, within=600), str)
    await run.step(charge, "much")  # type: ignore[arg-type]
    if cents > 1:
        await run.continue_as(purchase, "less")  # type: ignore[arg-type]
    return await purchase.result(run, "o2")


async def workflows_have_the_types_of_their_functions(mesh: Mesh) -> None:
    await purchase.start(mesh, "o1", 5)
    await purchase.start(mesh, "o1", "five")  # type: ignore[arg-type]
    await approved.send(mesh, "o1", 5)  # type: ignore[arg-type]
    assert_type(await purchase.result(mesh, "o1"), bytes)
