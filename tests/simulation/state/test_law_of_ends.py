"""The law of ends: what each kind of turn has stored, after each outcome and each effect. `stored_by_law` is the rule.

Each cell has a key of its own on one node. That node is killed when all turns have ended, so only commits remain.
"""

import itertools
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import NamedTuple

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.mux import Limits
from swimring.recipes import WorkflowRun, Workflows
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.tiers import all_but_first

CALLS = "plain", "block", "unsaved block", "nested unsaved block", "once", "pure"
REMINDERS = "plain reminder", "once reminder"
TRANSACTIONS = "once", "pure", "once reminder"
OUTCOMES = "returns", "raises", "is cancelled"
EFFECTS = "change", "checkpoint", "remind", "send", "start", "delete", "record"
CANCELLED_AFTER = 3
ALL_END_WITHIN = 15
"""A node looks for reminders that have outlasted ``call_lifetime`` every 10 s."""
RINGS_AFTER = 20


class Declined(Exception):
    pass


class Cell(NamedTuple):
    kind: str
    outcome: str
    effects: tuple[str, ...]


@dataclass(frozen=True)
class Stored:
    changes: int = 0
    records: int = 0
    reminders: frozenset[str] = frozenset()
    starts: frozenset[str] = frozenset()


def stored_by_law(cell, before):
    """Return what a crash leaves of a key after the turn of ``cell``."""
    is_transaction = cell.kind in TRANSACTIONS
    is_deleted = False
    committed = working = before
    for effect in cell.effects:
        match effect:
            case "change" if not is_deleted:
                working = replace(working, changes=working.changes + 1)
            case "record":
                working = replace(working, records=working.records + 1)
            case "remind":
                working = replace(working, reminders=working.reminders | {"ring"})
            case "send" | "start":
                working = replace(working, starts=working.starts | {effect})
            case "delete":
                working = Stored(starts=working.starts)
                is_deleted = True
        if effect in {"checkpoint", "remind", "delete"} and not is_transaction:
            committed = working

    if is_transaction:
        saves = cell.outcome == "returns"
    else:
        leaves_changes_unsaved = cell.outcome == "is cancelled" or cell.kind == "unsaved block"
        saves = bool(working.starts) or not leaves_changes_unsaved
    stored = working if saves else committed
    return replace(stored, reminders=stored.reminders - {"act"}) if cell.outcome == "returns" else stored


@dataclass
class Counter:
    changes: int = 0


class Program:
    def __init__(self, *, durable):  # noqa: C901 - one function for each kind
        self.app = app = Service("counters", errors=[Declined])
        self.front = Service("front")
        self.flows = Workflows("flows")
        self.keys = keys = app.own_keys(Counter, sends=True, **{"durable": True} if durable else {"replicas": 1})
        self.lines = keys.records("lines", str) if durable else None
        self.flows.started_by(keys)
        self.cells = {}
        self.acted = set()
        self.reminded = defaultdict(set)
        self.started = defaultdict(set)
        self.has_crashed = trio.Event()

        @self.front.on("receive", idempotent=True)
        async def receive(request: Request) -> None:
            self.started[request.key_text].add("send")

        @self.flows.workflow("note")
        async def note(run: WorkflowRun, sender: str) -> None:
            self.started[sender].add("start")

        @keys.on_reminder("ring", once=True)
        async def ring(request: Request, reminder: Reminder) -> None:
            self.reminded[request.key_text].add("ring")

        async def act_or_wait(request: Request, reminder: Reminder) -> None:
            if request.key_text not in self.acted:
                await self.act(request)
                return
            self.reminded[request.key_text].add("act")
            await self.has_crashed.wait()  # the end of this attempt would save what the first one has left

        for kind in REMINDERS:
            keys.on_reminder(kind.split()[0], once=kind in TRANSACTIONS)(act_or_wait)

        @app.on("prepare", once=True, cancellable=True)
        async def prepare(request: Request) -> None:
            await self.take_effect(request, "change")
            if durable:
                await self.take_effect(request, "record")

        @app.on("read", shared=True, idempotent=True)
        async def read(request: Request, part: str) -> int:
            if part == "changes":
                return keys.of(request).view.changes
            return len(await self.lines.of(request).page()) if durable else 0

        @app.on("once", once=True, cancellable=True)
        async def once(request: Request) -> None:
            await self.act(request)

        @app.on("pure", once=True, pure=True)
        async def pure(request: Request) -> None:
            await self.act(request)

        @app.on("plain")
        async def plain(request: Request) -> None:
            own = keys.of(request)
            kind = self.cells[request.key_text].kind
            if kind in REMINDERS:
                await own.remind(kind.split()[0], after=0)
            elif "block" in kind:
                if "nested" not in kind:
                    own.changes()  # gives the handler's turn back
                async with own.turn(save="unsaved" not in kind):
                    await self.act(request)
            else:
                await self.act(request)

        self.once, self.pure, self.plain = once, pure, plain
        self.receive, self.note, self.prepare, self.read = receive, note, prepare, read

    async def take_effect(self, request, effect):
        own = self.keys.of(request)
        match effect:
            case "change":
                own.state.changes += 1
            case "record":
                self.lines.of(request).append("a line")
            case "remind":
                await own.remind("ring", after=RINGS_AFTER)
            case "send":
                await own.send(self.receive, own.key)
            case "start":
                await self.note.start(own, own.key, request.key_text)
            case "checkpoint":
                await own.checkpoint()
            case "delete":
                await own.delete()

    async def act(self, request):
        cell = self.cells[request.key_text]
        for effect in cell.effects:
            await self.take_effect(request, effect)
        try:
            if cell.outcome == "raises":
                raise Declined
            if cell.outcome == "is cancelled":
                await trio.sleep_forever()
        finally:
            self.acted.add(request.key_text)

    async def play(self, node, key):
        """Return the outcome as the caller sees it."""
        kind = self.cells[key].kind
        with trio.move_on_after(CANCELLED_AFTER):
            try:
                await node.call({"once": self.once, "pure": self.pure}.get(kind, self.plain), key)
            except Declined, CallError:  # the second in place of the first, if a transaction has made a checkpoint
                return "raises"
            return "returns"
        return "is cancelled"


def all_cells(rows, *, durable):
    def is_allowed(cell):
        after_deletion = itertools.dropwhile(lambda effect: effect != "delete", cell.effects)
        writes_to_deleted_key = {"checkpoint", "remind", "record"} & set(after_deletion)  # see the law of deletion
        is_refused_send = cell.kind == "plain reminder" and "send" in cell.effects
        return not writes_to_deleted_key and not is_refused_send and (durable or "record" not in cell.effects)

    return list(filter(is_allowed, map(Cell._make, itertools.product(CALLS + REMINDERS, OUTCOMES, rows))))


ROWS = {
    "amid changes": [("change", effect, "change") for effect in EFFECTS],
    "alone": [(effect,) for effect in EFFECTS],
    "pairs": list(itertools.permutations(EFFECTS, 2)),
}


@pytest.mark.loses_data_on_purpose
@pytest.mark.parametrize("rows", all_but_first(pytest.mark.release, ROWS))
@pytest.mark.parametrize("durable", [False, True], ids=["memory", "durable"])
async def test_each_end_of_a_turn_stores_what_the_law_says(cluster, durable, rows):
    program = Program(durable=durable)
    settings = {"profile": QUICK, "points": 8}
    # A reminder has no caller, so only the lifetime of calls cancels it.
    [owner] = await cluster.start(1, program.app, limits=Limits(call_lifetime=CANCELLED_AFTER + 1), **settings)
    [front] = await cluster.start(1, program.app, program.front, program.flows, gradual=False, **settings)
    await cluster.settled()
    names = (f"k{number}" for number in itertools.count())
    keys = (key for key in names if cluster.owner_of(key, program.app) is owner)
    program.cells = dict(zip(keys, all_cells(ROWS[rows], durable=durable), strict=False))
    expected = {}
    for key, cell in program.cells.items():
        due = frozenset({"act"} if cell.kind in REMINDERS else ())
        expected[key] = stored_by_law(cell, Stored(changes=1, records=int(durable), reminders=due))
    broken = {}

    async def play(key):
        cell = program.cells[key]
        await front.node.call(program.prepare, key)
        outcome = await program.play(front.node, key)
        if cell.kind in REMINDERS:
            return
        assert outcome == cell.outcome, cell
        if outcome != "is cancelled":  # an answer leaves after its commit, and a shared handler sees only commits
            found = await front.node.call(program.read, key, "changes")
            if found != expected[key].changes:
                broken[cell, "at its answer"] = found

    with cluster.slow_storage(0.02, 0.04):
        await front.node.at_once(2000).for_each(program.cells, play)
    await trio.sleep(ALL_END_WITHIN - CANCELLED_AFTER)
    assert program.acted == set(program.cells)
    owner.crash()
    program.has_crashed.set()
    await trio.sleep(RINGS_AFTER + 5)

    async def check(key):
        changes, records = [await front.node.call(program.read, key, part) for part in ("changes", "records")]
        found = Stored(changes, records, frozenset(program.reminded[key]), frozenset(program.started[key]))
        if found != expected[key]:
            broken[program.cells[key], "after the crash"] = found

    await front.node.at_once(2000).for_each(program.cells, check)
    assert not broken, "\n".join(f"{cell} {when}: {found}" for (cell, when), found in broken.items())
