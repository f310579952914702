"""Calls that overlap in one key add items, are undone, spoil the state, or pay all items out and delete the key.

Items are conserved, without any exception: each acknowledged one is paid out or left exactly once, and a declined one
never. The programs keep the law of the turn, but also keep the state or its parts in variables between their turns.
Some have a room that keeps ``own`` and the state object, and tasks that add their item after their handler has ended.
"""

import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace

import trio

from swimring import CallError, OwnershipLost, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

from .handlers import Anomaly, Declined
from .state_types import KEPT, MAY_BE_REPLACED, Indexed, add_to, all_items

KEYS = 12
_WAITS = 0, 0, 0.001, 0.3, 1
_HABITS = {
    "follows": 0.8,
    "takes turn": 0.3,
    "in task": 0.2,
    "reads before": 0.3,
    "reads after": 0.3,
    "checkpoints": 0.5,
    "swaps pot": 0.5,
    "assigns": 0.3,
}
"""What a handler may do around its change, with the probabilities."""
_ACTS = {
    ("once", "add"): 3,
    ("once", "read"): 1,
    ("once", "decline"): 4,
    ("plain", "add"): 7,
    ("plain", "read"): 3,
    ("stream", "add"): 2,
}


@dataclass(frozen=True, kw_only=True)
class Racer:
    """One call. Its item is its position in `Races.racers`."""

    key: str
    at: float
    handler: str
    act: str
    holds: str
    """What it keeps in a variable from its beginning."""
    waits: tuple[float, float]
    """Seconds before and after its change."""
    habits: tuple[str, ...]
    uses_room: bool = False
    """Whether it takes ``own``, and the state that it holds, from the key's resource."""
    nursery: str = ""
    """"service" or "room" if it leaves its change to a task there, whose block then counts as its answer."""


@dataclass(frozen=True, kw_only=True)
class Races:
    seed: int
    kind: type
    turns: bool
    durable: bool
    racers: tuple[Racer, ...]
    has_rooms: bool = False


def draw_races(seed):
    rng = random.Random(seed)
    turns = rng.random() < 0.5
    kinds = KEPT + MAY_BE_REPLACED
    kind = kinds[seed % len(kinds)]
    racers = []
    for key in range(KEYS):
        spoils = rng.random() < 0.3
        acts = _ACTS | {("once", "close"): key % 2 * 2, ("plain", "close"): key % 2 * 2, ("plain", "spoil"): spoils * 2}
        for handler, act in rng.choices(list(acts), list(acts.values()), k=rng.randint(3, 8)):
            habits = {name for name, chance in _HABITS.items() if rng.random() < chance}
            waits = rng.choice(_WAITS), rng.choice(_WAITS)
            if handler == "once":
                habits -= {"follows", "takes turn"}
            elif "follows" in habits or not turns:
                habits.add("takes turn")
            # An assignment orphans what other calls hold, unless it is undone in place before they run.
            if act != "decline" or kind is Indexed:
                habits -= {"swaps pot", "assigns"}
            at = round(rng.uniform(0, 1.5), 2)
            holds = rng.choice(["items", "pot", "nothing"])
            habits = tuple(sorted(habits))
            racers.append(Racer(key=str(key), at=at, handler=handler, act=act, holds=holds, waits=waits, habits=habits))
    return Races(seed=seed, kind=kind, turns=turns, durable=rng.random() < 0.6, racers=tuple(racers))


def draw_races_beyond_calls(seed):
    """Return the races of a seed, with some of their changes moved into rooms and tasks."""
    races = draw_races(seed)
    rng = random.Random(f"beyond {seed}")
    has_rooms = seed % 3 > 0
    racers = []
    for racer in races.racers:
        changes = {"uses_room": has_rooms and rng.random() < 0.6}
        if racer.act == "add" and rng.random() < 0.5:
            changes["nursery"] = rng.choice(["service", "room" if has_rooms else "service"])
        racers.append(replace(racer, **changes))
    return replace(races, racers=tuple(racers), has_rooms=has_rooms)


async def _wait(seconds):
    if seconds:
        await trio.sleep(seconds)


async def _hold(own, racer, room):
    """Return the container that a racer keeps for its item, or None."""
    if racer.holds == "nothing":
        return None
    async with own.turn():
        state = room.state if racer.uses_room else own.state
        return state.pots["a"] if racer.holds == "pot" else state.items


async def _change(own, racer, item, room):
    held = await _hold(own, racer, room)

    async def change():
        if "reads before" in racer.habits:
            _ = own.state
        if racer.act != "read":
            add_to(own.state.items if held is None else held, item)
        if "reads after" in racer.habits:
            _ = own.state
        if "swaps pot" in racer.habits:
            own.state.pots["a"] = type(own.state.pots["a"])()
        if "assigns" in racer.habits:
            own.state = type(own.state)()
        if "checkpoints" in racer.habits and racer.act == "add":
            await own.checkpoint()

    if "follows" in racer.habits:
        own.changes()
    await _wait(racer.waits[0])
    async with own.turn() if "takes turn" in racer.habits else nullcontext():
        if "in task" in racer.habits:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(change)
        else:
            await change()
    await _wait(racer.waits[1])
    if racer.act == "decline":
        raise Declined
    return []


async def _close(own, racer, _item, _room):
    await _wait(racer.waits[0])
    async with own.turn():
        state = own.state
        await own.delete()
        paid = all_items(state)
        state.items.clear()
        return paid


async def _spoil(own, _racer, _item, _room):
    async with own.turn():
        own.state.items.append(0.5)


class _Run:
    def __init__(self, races):
        self.races = races
        self.outcomes = {}
        self.found = Counter()
        self.runs = Counter()
        self.outcomes_of_tasks = {}
        self.app = app = Service("races", errors=[Declined])
        keys = app.own_keys(races.kind, one_at_a_time=races.turns, durable=races.durable)

        @app.resource
        @asynccontextmanager
        async def background(_node):
            async with trio.open_nursery() as nursery:
                yield nursery

        @asynccontextmanager
        async def open_room(request: Request):
            async with trio.open_nursery() as nursery:
                yield SimpleNamespace(own=keys.of(request), state=keys.of(request).state, nursery=nursery)
                nursery.cancel_scope.cancel()

        rooms = keys.resource(open_room) if races.has_rooms else None

        async def race(request: Request, item: int) -> list[int]:
            self.runs[item] += 1
            racer = races.racers[item]
            room = rooms.of(request) if rooms else None
            own = room.own if racer.uses_room else keys.of(request)
            if not racer.nursery:
                return await {"close": _close, "spoil": _spoil}.get(racer.act, _change)(own, racer, item, room)
            if item not in self.outcomes_of_tasks:  # else the call is retried
                self.outcomes_of_tasks[item] = "failed"
                nursery = room.nursery if racer.nursery == "room" else background.of(request)
                held = await _hold(own, racer, room)
                with suppress(RuntimeError):  # that of a deleted room is closed
                    nursery.start_soon(self._add_later, own, racer, item, held)
            return []

        @app.on("stream")
        async def stream(request: Request, item: int) -> AsyncIterator[list[int]]:
            yield await race(request, item)

        @app.on("left", once=True)
        async def left(request: Request) -> list[int]:
            return all_items(keys.of(request).state)

        self.handlers = {
            name: app.on(name, once=name == "once", cancellable=name == "once" or None)(race)
            for name in ("once", "plain")
        }
        self.handlers |= {"stream": stream, "left": left}

    async def _add_later(self, own, racer, item, held):
        await trio.sleep(0.01 + racer.waits[0])
        with suppress(OwnershipLost):
            async with own.turn():
                add_to(own.state.items if held is None else held, item)
            self.outcomes_of_tasks[item] = "acknowledged"

    async def main(self):
        async with open_sim_cluster(rules=()) as cluster:
            [one] = await cluster.start(1, self.app)
            async with trio.open_nursery() as nursery:
                for item, racer in enumerate(self.races.racers):
                    nursery.start_soon(self._call, one.node, item, racer)
            if self.outcomes_of_tasks:
                await trio.sleep(5)
                self.outcomes |= self.outcomes_of_tasks
            for key in range(KEYS):
                self.found.update(await one.node.call(self.handlers["left"], str(key)))

    async def _call(self, node, item, racer):
        await trio.sleep(racer.at)
        try:
            if racer.handler == "stream":
                async with node.open(self.handlers["stream"], racer.key, item) as answers:
                    _ = [answer async for answer in answers]
            else:
                self.found.update(await node.call(self.handlers[racer.handler], racer.key, item))
        except* Declined:
            self.outcomes[item] = "declined"
        except* CallError:  # the error of a handler's subtask arrives in a group
            self.outcomes[item] = "failed"
        else:
            self.outcomes[item] = "acknowledged"

    def judge(self, item, racer):
        """Return the kind of the anomaly of one call, if it has any."""
        outcome = self.outcomes[item]
        if self.found[item] > 1:
            return "doubled"
        if outcome == "declined" and self.found[item]:
            return "declined but kept"
        if outcome == "acknowledged" and racer.act == "add" and not self.found[item]:
            return "lost"
        acts = {one.act for one in self.races.racers if one.key == racer.key}
        fears_undo = self.races.kind in MAY_BE_REPLACED or racer.nursery == "service"  # no call may run beside it
        has_reason = acts & {"close", "spoil"} or ("decline" in acts and fears_undo)
        if (outcome == "failed" or self.runs[item] > 1) and not has_reason:
            return "disturbed without a reason"
        return None

    def describe(self, item):
        races = self.races
        lines = [f"item {item} of seed {races.seed}: {races.kind.__name__}, {races.turns=}, {races.durable=}"]
        for number, racer in sorted(enumerate(races.racers), key=lambda pair: pair[1].at):
            if racer.key == races.racers[item].key:
                lines.append(f"  {number} {self.outcomes[number]}: {racer}")
        return "\n".join(lines)


def find_anomalies(races):
    run = _Run(races)
    run_simulation(run.main, seed=races.seed)
    return [
        Anomaly(("races", racer.key), kind, run.describe(item))
        for item, racer in enumerate(races.racers)
        if (kind := run.judge(item, racer))
    ]
