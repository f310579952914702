"""Scenarios on loopback: a rolling restart, kills, a stopped owner, and writes of an owner that was replaced."""

from __future__ import annotations

import random
import secrets
import tempfile
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from swimring.ownership import BANDWIDTH

from .bank_service import Noted
from .fleet import Fleet, Member, free_addresses, open_fleet
from .load_client import Asker, open_asker

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

NODES = 5
BACK_WITHIN = 10.0
"""Seconds to wait after a restart that the other nodes may not have noticed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of a run."""

    keys: int = 2_000
    rate: float = 500.0
    rounds: int = 3
    victims: int = NODES
    """The number of nodes that are restarted or killed in each round."""
    seed: int = 1
    quick: bool = False
    hold: int = 0
    restart_after: float | None = None
    """Seconds between a kill and the restart; None to wait until the other nodes have declared the node dead."""
    careless: bool = False
    bandwidth: float = BANDWIDTH
    """Bytes a second that a node may send when keys move."""
    storage: str = "sqlite"
    """The database of durable keys."""

    @property
    def pause(self) -> float:
        """Seconds between two events."""
        return 0.5 if self.quick else 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """The result of a run."""

    name: str
    figures: dict[str, Any]
    targets: dict[str, str] = field(default_factory=dict)
    broken: list[str] = field(default_factory=list)
    """The violations."""
    beside: dict[str, Any] = field(default_factory=dict)
    """The figures of casty in the same scenario, with its violations."""


@dataclass
class Scene:
    """A fleet with its load generator."""

    fleet: Fleet
    asker: Asker
    plan: Plan
    rng: random.Random
    events: list[tuple[float, str]] = field(default_factory=list)
    """The faults, with times on the clock of the call records."""

    def now(self) -> float:
        return time.monotonic()  # noqa: TID251 - compared with moments of another process

    def note(self, text: str) -> None:
        self.events.append((self.now(), text))

    def freeze(self, victim: Member) -> None:
        self.note(f"SIGSTOP {victim.name}")
        victim.process.freeze()

    def resume(self, victim: Member) -> None:
        self.note(f"SIGCONT {victim.name}")
        victim.process.resume()

    async def end(self) -> dict[str, Any]:
        """End the load; return its summary, with the last faults before each of the slowest calls."""
        load: dict[str, Any] = await self.asker.do("end")
        for one in load["slowest"]:
            due = one.pop("due")
            one["after"] = [f"{text} {due - at:.2f} s ago" for at, text in self.events if due - 15 < at <= due][-3:]
        return load

    async def settled(self, *, within: float = 120.0) -> float:
        """Wait until every running node has its share of the keys."""
        names = [name for name, member in self.fleet.members.items() if member.process.running]
        return float(await self.asker.do("settled", names=names, within=within))

    async def begin(self, *, reads: float, patience: tuple[float, float]) -> None:
        await self.asker.do(
            "begin", keys=self.plan.keys, rate=self.plan.rate, reads=reads, patience=patience, seed=self.plan.seed
        )


@asynccontextmanager
async def open_scene(
    plan: Plan,
    *,
    target: str = "benchmarks.chaos.counter_service:app",
    service: str = "counter",
    env: dict[str, str] | None = None,
    options: Sequence[str] = (),
    nodes: int = NODES,
    touched: bool = True,
) -> AsyncIterator[Scene]:
    """Start nodes and a load generator, and increment every key once."""
    cluster = f"chaos-{secrets.token_hex(4)}"
    options = ("--restart-hold", str(plan.hold), *options)
    async with open_fleet(cluster, target, options=options, env=env) as fleet:
        for member in fleet.plan(free_addresses(nodes)):
            await member.start()
        async with open_asker(cluster, service, fleet.addresses) as asker:
            scene = Scene(fleet, asker, plan, random.Random(plan.seed))
            await scene.settled()
            if touched:
                await asker.do("touch", keys=plan.keys)
            yield scene


async def rolling(plan: Plan) -> Found:
    """Drain and restart every node, in rounds, under load."""
    async with open_scene(plan) as scene:
        figures, broken = await rolling_in(scene)
        broken += complaints(scene)
    return Found(name="rolling", figures=figures, targets={"p99": "0.25"}, broken=broken)


async def rolling_in(scene: Scene) -> tuple[dict[str, Any], list[str]]:
    """Drain and restart the nodes of any scene; return the figures and the violations."""
    plan, handing_over = scene.plan, []
    await scene.begin(reads=0.2, patience=(30.0, 30.0))
    for _ in range(plan.rounds):
        for member in list(scene.fleet.members.values())[: plan.victims]:
            await trio.sleep(plan.pause)
            began = trio.current_time()
            scene.note(f"SIGTERM {member.name}")
            await member.leave()
            scene.note(f"{member.name} ended")
            handing_over.append(trio.current_time() - began)
            await member.start()
            scene.note(f"{member.name} started")
            await scene.settled()
            scene.note("settled")
    await trio.sleep(plan.pause)
    load = await scene.end()
    checked = await scene.asker.do("verify")
    figures = {**load, **checked, "restarts": len(handing_over), "longest_drain": max(handing_over)}
    return figures, [*failures(load, allow_maybe=False), *losses(load, checked)]


async def kill(plan: Plan) -> Found:
    """Kill one owner after the other under load, and restart each when the others have taken over."""
    async with open_scene(plan) as scene:
        figures, broken = await kill_in(scene)
        broken += complaints(scene)
    return Found(name="kill", figures=figures, targets={"worst": "0.5"}, broken=broken)


async def kill_in(scene: Scene) -> tuple[dict[str, Any], list[str]]:
    """Kill and restart nodes of any scene; return the figures and the violations."""
    plan, declared = scene.plan, []
    await scene.begin(reads=0.5, patience=(30.0, 30.0))
    kills = plan.rounds * plan.victims
    for _ in range(kills):
        await trio.sleep(plan.pause)
        victim = scene.rng.choice(list(scene.fleet.members.values()))
        began = trio.current_time()
        scene.note(f"SIGKILL {victim.name}")
        await victim.kill()
        if plan.restart_after is None:
            await scene.asker.do("dead", name=victim.name)
            declared.append(trio.current_time() - began)
            await trio.sleep(plan.pause)
        else:
            await trio.sleep(plan.restart_after)
        await victim.start()
        scene.note(f"{victim.name} started")
        if plan.restart_after is not None:
            await trio.sleep(BACK_WITHIN)
        await scene.settled()
        scene.note("settled")
    await trio.sleep(plan.pause)
    load = await scene.end()
    checked = await scene.asker.do("verify")
    figures = {**load, **checked, "kills": kills, "declared_dead_after": max(declared, default=None)}
    return figures, [*failures(load, allow_maybe=True), *losses(load, checked)]


async def freeze(plan: Plan) -> Found:
    """Stop an owner until some time after the others have declared it dead, and continue it."""
    told, patience, dead = [], (5.0, 60.0), []
    async with open_scene(plan) as scene:
        await scene.begin(reads=0.5, patience=patience)
        for _ in range(plan.rounds):
            await trio.sleep(plan.pause)
            victim = scene.rng.choice(list(scene.fleet.members.values()))
            began = trio.current_time()
            scene.freeze(victim)
            declared = await scene.asker.do("dead", name=victim.name)
            told.append(trio.current_time() - began)
            await trio.sleep(plan.pause * 3)
            dead.append((declared, scene.now()))
            scene.resume(victim)
            await scene.settled()
        await trio.sleep(plan.pause)
        load = await scene.end()
        checked = await scene.asker.do("verify")
        waited = await scene.asker.do("longest_wait", spans=dead)
        figures = {
            **load,
            **checked,
            "freezes": len(told),
            "declared_dead_after": max(told),
            "reads_answered_after": waited,
        }
        broken = [*failures(load, allow_maybe=True), *losses(load, checked), *complaints(scene)]
    if load["overrun"] > 1.0:
        broken.append(f"a call outlived its deadline by {load['overrun']:.2f} s")
    targets = {"overrun": "0", "reads_answered_after": "0.5"}
    return Found(name="freeze", figures=figures, targets=targets, broken=broken)


async def zombie(plan: Plan) -> Found:
    """Stop an owner for 15 s during its writes to a table that checks fences."""
    with tempfile.TemporaryDirectory(prefix="chaos-bank-") as folder:
        path = str(Path(folder) / "bank.db")
        table = Noted(path)
        env = {"CHAOS_BANK": path, **({"CHAOS_CARELESS": "1"} if plan.careless else {})}
        async with open_scene(plan, target="benchmarks.chaos.bank_service:app", service="bank", env=env) as scene:
            await scene.begin(reads=0.2, patience=(20.0, 60.0))
            for _ in range(plan.rounds):
                await trio.sleep(2.0)
                victim = scene.rng.choice(list(scene.fleet.members.values()))
                scene.freeze(victim)
                await trio.sleep(15.0)
                scene.resume(victim)
                await scene.settled()
            load = await scene.end()
            checked = await scene.asker.do("verify")
            said = complaints(scene)
        tried, taken = table.old_writes()
    figures = {**load, **checked, "old_writes_tried": tried, "old_writes_taken": taken}
    broken = [*failures(load, allow_maybe=True), *losses(load, checked), *said]
    if not tried:
        figures["note"] = "no owner was stopped during a write: this run shows nothing, repeat it"
    if taken:
        broken.append(f"{taken} writes with an old fence were taken")
    return Found(name="zombie", figures=figures, broken=broken)


# ---------------------------------------------------------------------------------------------------- what is wrong


def failures(load: dict[str, Any], *, allow_maybe: bool) -> list[str]:
    failed = {**load["failed"]}
    if allow_maybe:
        failed = {name: count for name, count in failed.items() if name.endswith("refused")}
    broken = [f"{count} calls failed: {name}" for name, count in failed.items()]
    broken += [f"{count} idempotent calls failed: {name}" for name, count in load["failed_idempotent"].items()]
    if load["skipped"]:
        broken.append(f"{load['skipped']} calls were not made: too many were under way")
    return broken


def losses(load: dict[str, Any], checked: dict[str, Any]) -> list[str]:
    return [*(f"wrong answer: {text}" for text in load["wrong"]), *(f"lost: {text}" for text in checked["lost"])]


def complaints(scene: Scene) -> list[str]:
    return [f"{name} wrote {count} tracebacks" for name, count in scene.fleet.complaints().items()]
