"""A program is a value: services with their options, calls with the bodies of their handlers, and faults.

Bodies keep the law of the turn. Calls between keys go only to the service `INNER`, so they form no cycle.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, fields

INNER = "inner"
OUTER = "a", "b", "c"
WRITERS = "once", "pure", "plain"
REMINDERS = "reminder", "once_reminder"
TRANSACTIONS = "once", "pure", "once_reminder"
RIGHTS = (*WRITERS, "shared", "follow", "swimring.find")

PLANNED_FAULTS = "drain", "weight", "workflows down"
"""These lose nothing, not even changes without a checkpoint."""
_NODE_FAULTS = (*PLANNED_FAULTS, "crash", "crash", "freeze", "pause")
_STORAGE_FAULTS = "storage away", "failing storage", "slow storage", "power cut"
_CLUSTERS = (  # the number of nodes, the kinds of faults, and whether only durable keys promise to survive them
    *[(1, (), False)] * 4,
    (1, _STORAGE_FAULTS, True),
    (2, ("drain", *PLANNED_FAULTS), False),
    (3, _NODE_FAULTS, False),
    (3, (*_NODE_FAULTS, *_STORAGE_FAULTS, "partition", "partition"), True),
)

WRITES = "checkpoint", "delete", "remind", "forget"
_OF_RECORDS = "append", "put", "erase", "page"
_WEIGHTS = {
    "append": 2, "put": 2, "erase": 2, "page": 1, "checkpoint": 2, "delete": 2, "remind": 4, "forget": 1, "start": 1,
    "call": 1, "sleep": 4,
}  # fmt: skip

value = dataclass(frozen=True, repr=False)


class _Source:
    def __repr__(self):
        """Return source that can be pasted into a test. It leaves out the defaults."""
        given = [one.name for one in fields(self) if getattr(self, one.name) != one.default]
        return f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in given)})"


@value
class Options(_Source):
    """The `own_keys` of one service."""

    name: str
    durable: bool = False
    records: bool = False
    turns: bool = True
    forget_after: float | None = None
    idle: float | None = None
    loads: bool = False
    """Whether the first state comes from an async function."""
    denied: tuple[str, ...] = ()
    """The rights that the access file, if there is one, does not give to the outside node."""


@value
class Step(_Source):
    """One statement of a handler: see the method of `Attempt` that ``do`` names."""

    do: str
    seconds: float = 0
    id: str | int = ""
    handler: Handler | None = None
    """What the reminder or the called key does."""
    is_cancelled: bool = False


@value
class Handler(_Source):
    kind: str
    steps: tuple[Step, ...] = ()
    holds: bool = False
    """Whether it reads ``own.state`` only once, at its beginning."""


@value
class Call(_Source):
    at: float
    service: str
    key: str
    handler: Handler
    via: int | None = None
    """The number of the calling node; None for the outside node, which runs only the workflows."""
    within: float | None = None


@value
class Fault(_Source):
    at: float
    kind: str
    node: int
    seconds: float


@value
class Program(_Source):
    seed: int
    """That of the simulation."""
    services: tuple[Options, ...]
    calls: tuple[Call, ...]
    faults: tuple[Fault, ...] = ()
    nodes: int = 1
    exports: bool = False
    """Whether all keys are exported, lost and imported before the last reads."""
    has_access_file: bool = False
    state_memory: int | None = None
    """Enough for all copies and a few open keys, so that keys are closed early and resume all the time."""

    @property
    def is_undisturbed(self):
        return not (self.faults or self.exports)

    @property
    def has_crashes(self):
        return self.exports or any(one.kind not in PLANNED_FAULTS for one in self.faults)


def draw(seed):
    """Return the program of a seed. Its calls come in bursts, and each fault falls into one of them."""
    rng = random.Random(seed)
    nodes, kinds, all_durable = rng.choice(_CLUSTERS)
    has_access_file = rng.random() < 0.2
    inner, *outer = (_draw_options(rng, name, all_durable, has_access_file) for name in (INNER, *OUTER))
    bursts = sorted(round(rng.uniform(0, 25), 1) for _ in range(3))
    calls = [call for one in outer for key in range(8) for call in _KeyDrawer(rng, inner).calls(one, str(key), bursts)]
    moments = [round(at + rng.random() * rng.choice([0.01, 0.1, 1]), 4) for at in bursts if kinds]
    return Program(
        seed=seed,
        services=(inner, *outer),
        calls=tuple(sorted(calls, key=lambda one: one.at)),
        faults=tuple(Fault(at, rng.choice(kinds), rng.randrange(3), rng.choice([0.3, 3, 12])) for at in moments),
        nodes=nodes,
        exports=rng.random() < 0.15,
        has_access_file=has_access_file,
        state_memory=rng.choice([20, 24, 32]) * 1024,
    )


def _draw_options(rng, name, all_durable, has_access_file):
    durable = all_durable or rng.random() < 0.5
    return Options(
        name=name,
        durable=durable,
        records=durable and rng.random() < 0.6,
        turns=rng.random() < 0.4,
        forget_after=rng.choice([None, None, None, 8]),
        idle=rng.choice([None, 1]),
        loads=rng.random() < 0.3,
        denied=tuple(one for one in RIGHTS if has_access_file and rng.random() < 0.25),
    )


class _KeyDrawer:
    """Draws the calls of one key. Each key uses only some features, so that those meet often (swarm testing)."""

    def __init__(self, rng, inner):
        self.rng = rng
        self.inner = inner
        self.weights = {"add": 5} | {do: weight for do, weight in _WEIGHTS.items() if rng.random() < 0.6}
        self.reminders = [(rng.choice(REMINDERS), rng.choice(["", "x", "x"])) for _ in range(rng.randint(1, 3))]
        self.is_slow = rng.random() < 0.3
        """Whether the handlers tend to wait first, and share one reminder. Others then change the key under them."""
        if self.is_slow:
            self.weights = {"add": 5, "remind": 4, "delete": 2, rng.choice([*_WEIGHTS]): 2}
            self.reminders = [(rng.choice(REMINDERS), "x")]

    def calls(self, options, key, bursts):
        rng = self.rng
        bursts = rng.sample(bursts, 2)
        spread = rng.choice([0.004, 0.1, 1.5])
        for _ in range(rng.randint(4, 10)):
            [kind] = rng.choices(
                [*WRITERS, "shared", "follow", "list", "find"], [6, 2, 6, 2, 0.6, 0.4, options.durable]
            )
            yield Call(
                at=round(rng.choice(bursts) + rng.random() * spread, 4),
                service=options.name,
                key=key,
                handler=self.handler(options, kind) if kind in WRITERS else Handler(kind),
                via=rng.choice([None, None, 0, 1, 2]),
                within=rng.choice([None] * 12 + [0.003, 0.2]),
            )

    def handler(self, options, kind, depth=0):
        rng = self.rng
        excluded = {
            **dict.fromkeys(_OF_RECORDS, not options.records),
            "call": options.name == INNER or kind == "pure",
            "remind": depth > 1,
        }
        weights = {do: weight for do, weight in self.weights.items() if not excluded.get(do)}
        names = rng.choices([*weights], [*weights.values()], k=rng.randint(1, 4))
        if options.name == INNER:  # the repetition of a call that has changed nothing may count again
            names = ["add", *names[:2]]
        if self.is_slow and (kind in REMINDERS or rng.random() < 0.5):
            names = ["sleep", *names[:2]]
        if rng.random() < 0.22:
            names.append("fail" if kind in REMINDERS else rng.choice(["decline", "decline_if_odd"]))
        elif rng.random() < 0.04 and options.turns and not depth and "delete" not in names:
            names.append("spoil")
        return Handler(kind, tuple(self.step(options, kind, do, depth) for do in names), holds=rng.random() < 0.4)

    def step(self, options, kind, do, depth):
        rng = self.rng
        is_cancelled = do in WRITES and kind not in TRANSACTIONS and rng.random() < 0.12
        reminder, reminder_id = rng.choice(self.reminders)
        match do:
            case "sleep":
                return Step(do, seconds=rng.choice([0, 0.002, 0.05, 0.4, 1.5]))
            case "put" | "erase":
                return Step(do, id=rng.choice([1, 3, "x"]))
            case "fail":
                return Step(do, id=rng.choice([1, 1, 3]))
            case "call":
                return Step(do, handler=self.handler(self.inner, "once", depth=2))
            case "forget":
                return Step(do, 0, reminder_id, Handler(reminder), is_cancelled)
            case "remind":
                handler = self.handler(options, reminder, depth + 1)
                return Step(do, rng.choice([0, 0, 0, 0.05, 1, 10]), reminder_id, handler, is_cancelled)
        return Step(do, is_cancelled=is_cancelled)
