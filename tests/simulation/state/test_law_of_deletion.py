"""The law of deletion: whatever a handler does before and after ``delete()``, the key ends as a plain model says.

A cell is a kind of call, a list of steps, and whether the call is repeated. Each cell has a key of its own, which is
read after its node has gone. CI runs a sample that the seed draws, and the release check all cells.
"""

import itertools
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass, field

import pytest
import trio

from swimring import KeyState, Reminder, Reply, Request, Service
from swimring.errors import CallError, ConfigError, LocalProtocolError
from swimring.ownership.working_state.start_over import StartOver
from tests.support.suite.tiers import marked

SAMPLE = 5
RINGS_AFTER = 30
CLOSES_WITHIN = 4

STEPS_OF = {
    "state": ["state", "change", "assign"],
    "open_records": ["append"],
    **{name: [name] for name in ("view", "exists", "call_id", "kept", "checkpoints", "changes", "turn", "wait_moving")},
    **{name: [name] for name in ("checkpoint", "delete", "remind", "forget_reminder", "run_reminder", "send")},
}
WRITES = "change", "assign", "append", "checkpoint", "delete", "remind", "forget_reminder"
KINDS = (
    "plain", "once", "pure", "plain without turns", "once without turns", "stream", "follower", "reply", "reminder",
    "reminder with once",
)  # fmt: skip


@dataclass
class Wallet:
    cents: int = 0


@dataclass
class Model:
    auto_create: bool
    is_stored: bool = False
    cents: int = 0
    records: list = field(default_factory=list)
    reminders: set = field(default_factory=set)

    def deposit(self, cents):
        self.is_stored = True
        self.cents += cents

    def run(self, steps, *, is_transaction):
        """Take the steps of a handler, and return whether it is refused."""
        before = deepcopy(vars(self))
        is_refused = self._take(steps)
        if is_refused and is_transaction:
            vars(self).update(before)
        if not self.is_stored:
            self.cents = 0
            self.records = []
        return is_refused

    def _take(self, steps):
        since_deletion = set()
        for step in steps:
            if step in {"checkpoint", "remind"} and not self.is_stored and "assign" not in since_deletion:
                return True
            since_deletion.add(step)
            match step:
                case "change":
                    self.cents += 1
                case "assign":
                    self.is_stored |= not self.auto_create
                case "append":
                    self.records.append("new")
                case "checkpoint":
                    self.is_stored = True
                case "remind":
                    self.is_stored = True
                    self.reminders.add("new")
                case "forget_reminder":
                    self.reminders.discard("old")
                case "delete":
                    self.is_stored = False
                    self.records = []
                    self.reminders = set()
                    since_deletion = set()
            if "forget_reminder" in since_deletion and since_deletion & {"change", "assign", "append"}:
                self.is_stored = True
        return not self.is_stored and bool(since_deletion & {"assign", "append"})


class Bank:
    def __init__(self, kind, *, durable, auto_create):
        self.kind = kind
        self.durable = durable
        self.auto_create = auto_create
        self.unloadable = set()
        self.runs = Counter()
        self.rung = defaultdict(set)
        self.app = Service("bank")
        options = {"durable": True} if durable else {"replicas": 1}
        options |= {"initial": self.load} if auto_create else {"auto_create": False}
        self.wallets = self.app.own_keys(
            Wallet, one_at_a_time="without turns" not in kind, idle=1, sends=True, **{"replicas": 0} | options
        )
        self.ledger = self.wallets.records("ledger", str) if durable else None
        self.declare_helpers()
        self.act = self.declare_act()

    async def load(self, key):
        if key in self.unloadable:
            raise KeyError(key)
        return Wallet()

    def add(self, request, cents):
        own = self.wallets.of(request)
        if not self.auto_create and not own.exists:
            own.state = Wallet()
        own.state.cents += cents

    def declare_helpers(self):
        @self.app.on("fill", once=True, cancellable=True)
        async def fill(request: Request, steps: list[str]) -> None:
            self.add(request, 100)
            if self.durable:
                self.ledger.of(request).append("old")
            await request.own.remind("ring", id="old", after=RINGS_AFTER)
            if "reminder" in self.kind:
                await request.own.remind("act", data=steps, after=0.1)

        @self.app.on("deposit", once=True, cancellable=True)
        async def deposit(request: Request) -> None:
            await trio.sleep(0.2)
            self.add(request, 1000)

        @self.app.on("show", idempotent=True, shared=True)
        async def show(request: Request) -> tuple[int, list[str]]:
            own = self.wallets.of(request)
            records = [record.value for record in await self.ledger.of(request).page()] if self.durable else []
            return own.state.cents if self.auto_create or own.exists else 0, records

        @self.wallets.on_reminder("ring", shared=True)
        async def ring(request: Request, reminder: Reminder) -> None:
            self.rung[request.key].add(reminder.id)

        @self.app.on("give_up", once=True, cancellable=True)
        async def give_up(request: Request) -> None:
            await request.own.forget_reminder("act")

        self.fill, self.deposit, self.show, self.give_up = fill, deposit, show, give_up

    def declare_act(self):
        async def returns(request: Request, steps: list[str]) -> int:
            await self.take(request, steps)
            return self.runs[request.key]

        async def yields(request: Request, steps: list[str]) -> AsyncIterator[int]:
            if self.kind == "follower":
                await anext(request.own.changes())
            yield 0
            await self.take(request, steps)

        async def replies(request: Request, steps: list[str]) -> Reply[None]:
            return Reply(None, {"done": lambda _stream: self.take(request, steps)})

        async def reminds(request: Request, reminder: Reminder[list[str]]) -> None:
            await self.take(request, reminder.data)

        if "reminder" in self.kind:
            return self.wallets.on_reminder("act", once="once" in self.kind)(reminds)
        handler = {"stream": yields, "follower": yields, "reply": replies}.get(self.kind, returns)
        return self.app.on("act", once=self.is_once, cancellable=self.is_once or None, pure=self.kind == "pure")(
            handler
        )

    @property
    def is_once(self):
        return self.kind in {"once", "pure", "once without turns"}

    async def take(self, request, steps):
        self.runs[request.key] += 1
        own = self.wallets.of(request)
        needs_turn = self.kind in {"plain without turns", "follower", "reply"} or "changes" in steps
        async with own.turn() if needs_turn else nullcontext():
            await self.take_in_turn(request, own, steps)

    async def take_in_turn(self, request, own, steps):
        for step in steps:
            match step:
                case "change":
                    own.state.cents += 1
                case "assign":
                    own.state = Wallet(own.state.cents)
                case "append":
                    self.ledger.of(request).append("new")
                case "checkpoint" | "delete":
                    await getattr(own, step)()
                case "remind":
                    await own.remind("ring", id="new", after=RINGS_AFTER)
                case "forget_reminder":
                    await own.forget_reminder("ring", id="old")
                case "send" if self.kind != "reminder":  # that kind is refused
                    await own.send(self.show, "another key")
                case "run_reminder":
                    await own.run_reminder("none", trio.sleep)
                case "changes":
                    with suppress(LocalProtocolError):  # a transaction cannot follow its key
                        await anext(own.changes())
                case "turn":
                    async with own.turn():
                        pass
                case "wait_moving":
                    with trio.move_on_after(0.1):
                        await own.wait_moving()
                case _:
                    with suppress(ConfigError):  # `exists` and `call_id` need an option
                        getattr(own, step)

    async def run(self, node, key, steps, model):
        await node.call(self.fill, key, steps)
        model.deposit(100)
        model.records += ["old"] * self.durable
        model.reminders.add("old")
        is_refused = model.run(steps, is_transaction="once" in self.kind or self.is_once)
        fails = is_refused and "reminder" not in self.kind
        with pytest.raises(CallError, match="LocalProtocolError") if fails else nullcontext():
            await self.call(node, key, steps)
        await trio.sleep(CLOSES_WITHIN)
        if is_refused and self.kind == "reminder with once":  # it would be tried for ever
            await node.call(self.give_up, key)
        return is_refused

    async def call(self, node, key, steps):
        if self.kind in {"stream", "follower"}:
            async with node.open(self.act, key, steps) as items:
                assert [item async for item in items] == [0]
        elif self.kind == "reply":
            async with node.open(self.act, key, steps) as call:
                await (await call.result()).streams["done"].receive()
        elif "reminder" not in self.kind:
            await (node.repeated_as(key) if self.is_once else node).call(self.act, key, steps)

    async def repeat(self, node, key, steps, model):
        """Repeat the call in a key that cannot be loaded, and then beside another call. Both find the key closed."""
        self.unloadable.add(key)
        try:
            answers = [await node.repeated_as(key).call(self.act, key, steps)]
        except KeyError as error:
            answers = [error]
        self.unloadable.remove(key)
        await trio.sleep(CLOSES_WITHIN)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.call, self.deposit, key)
            await trio.sleep(0.1)
            answers.append(await node.repeated_as(key).call(self.act, key, steps))
        model.deposit(1000)
        return answers == [1, 1]


def all_cells(*, durable):
    steps = [step for steps in STEPS_OF.values() for step in steps]
    programs = [[step, "delete"] for step in steps] + [["delete", step] for step in steps]
    for first, second in itertools.product(WRITES, repeat=2):
        programs.append(["delete", first, second])
        if "forget_reminder" in {first, second}:
            programs.append(["delete", first, "wait_moving", second])
    programs += [["delete", "assign", "wait_moving", write] for write in ("checkpoint", "remind")]
    programs += [["change", "delete", "forget_reminder"], ["delete", "forget_reminder", "delete", "change"]]
    return [
        (steps, is_repeated) for steps in programs for is_repeated in (False, True) if durable or "append" not in steps
    ]


async def broken_cells(cluster, bank, cells):
    [first] = await cluster.start(1, bank.app)
    cell_of = {f"{number}: {' '.join(cell[0])}{', twice' * cell[1]}": cell for number, cell in enumerate(cells)}
    models = {key: Model(bank.auto_create) for key in cell_of}
    broken = {}

    async def run_cell(key, steps, is_repeated):
        if await bank.run(first.node, key, steps, models[key]):
            return  # a refused call has no answer to repeat
        if is_repeated and not bank.is_once:
            await bank.run(first.node, key, steps, models[key])
        elif is_repeated and not await bank.repeat(first.node, key, steps, models[key]):
            broken[key] = "the repetition got another answer"

    async with trio.open_nursery() as nursery:
        for key, cell in cell_of.items():
            nursery.start_soon(run_cell, key, *cell)
    if bank.durable:
        first.crash()
        node = await first.restart()
    else:
        [second] = await cluster.start(1, bank.app)
        await first.drain()
        node = second.node
    await trio.sleep(RINGS_AFTER + 15)
    listed = {key async for key in node.keys(bank.wallets)}
    for key, model in models.items():
        found = Model(bank.auto_create, key in listed, *await node.call(bank.show, key), bank.rung[key])
        if found != model or not bank.runs[key]:
            broken[key] = f"{found}, not {model}"
    return broken


def test_each_member_of_key_state_has_a_step():
    assert {name for name in vars(KeyState) if not name.startswith("_")} == STEPS_OF.keys()


@pytest.mark.parametrize("size", ["sample", *marked(pytest.mark.release, ["all", "all without auto_create"])])
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_key_ends_as_the_model_says(cluster, swimring_seed, kind, durable, size):
    cells = all_cells(durable=durable)
    auto_create = size == "all"
    if size == "sample":
        rng = random.Random(f"{swimring_seed} {kind} {durable}")
        auto_create = rng.choice([True, False])
        cells = rng.sample(cells, SAMPLE)
        cells += [(["delete", "forget_reminder"], True), (["delete", "forget_reminder", "change"], False)]
        cells += [(["delete", *then], False) for then in (["assign"], ["remind"], ["checkpoint"], ["assign", "remind"])]
    assert await broken_cells(cluster, Bank(kind, durable=durable, auto_create=auto_create), cells) == {}


@pytest.mark.parametrize("kind", ["plain", "once"])
async def test_the_law_finds_a_key_that_comes_back(cluster, monkeypatch, kind):
    monkeypatch.setattr(StartOver, "creates_key", lambda start_over: start_over.has_forgotten)
    bank = Bank(kind, durable=False, auto_create=True)
    assert await broken_cells(cluster, bank, [(["delete", "forget_reminder"], False)])


@pytest.mark.parametrize("change", ["assign", "change"])
async def test_a_key_that_starts_over_without_a_checkpoint_is_listed_and_followed(cluster, change):
    bank = Bank("plain", durable=False, auto_create=True)

    @bank.app.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[Wallet | None]:
        async for wallet in bank.wallets.of(request).changes():
            yield wallet

    first, _ = await cluster.start(2, bank.app)
    await cluster.settled()
    await first.node.call(bank.fill, "ada", [])
    async with first.node.follow(watch, "ada") as wallets:
        seen = [await anext(wallets)]
        await first.node.call(bank.act, "ada", ["delete", "forget_reminder", change])
        assert [key async for key in first.node.keys(bank.wallets)] == ["ada"]
        with trio.move_on_after(1):
            async for wallet in wallets:
                seen.append(wallet)
    assert seen[-1] == Wallet(101 if change == "change" else 100)


@pytest.mark.parametrize("once", [False, True])
async def test_a_key_starts_over_in_place_although_no_reminder_has_a_handler(cluster, once):
    app = Service("games")
    games = app.own_keys(list[str], durable=True)

    @app.on("again", once=once)
    async def again(request: Request, player: str) -> None:
        own = games.of(request)
        await own.delete()
        own.state[:] = [player]
        await own.forget_reminder("clock")

    @app.on("players", once=False)
    async def players(request: Request) -> list[str]:
        return games.of(request).state

    [server] = await cluster.start(1, app)
    await server.node.call(again, "chess", "white")
    server.crash()
    node = await server.restart()
    assert await node.call(players, "chess") == ["white"]
