"""Whichever processes pause, wherever a call is, and for however long: it counts once, and undoes no later write.

Calls of each kind begin one after the other, each for a wallet of its own. So one pause finds them at all points of
their way. Each writes "first". At the end of the pause, another caller writes "later" to each wallet.
"""

from contextlib import suppress
from functools import partial
from itertools import chain, count, islice

import pytest
import trio

from swimring import CallError, DueRecord, Reminder, Request, Service, machine_sleep
from swimring.calls import CallConnection, Deliveries
from swimring.client import connect
from swimring.recipes import Step, WorkflowRun, Workflows
from tests.support.calls.overload import compute
from tests.support.simulation.quick_profile import QUICK

OF_CLIENTS = ["once", "named", "idempotent", "forwarded once", "forwarded idempotent"]
OF_NODES = ["inner", "sent", "sent idempotent", "reminder", "consumer", "step"]
LONGEST_WAY = 0.08
"""Seconds from the beginning of the slowest kind of call to its answer."""


class Program:
    def __init__(self):
        self.bank, self.shop, self.runs = Service("bank"), Service("shop"), Workflows("runs")
        self.answered = set()
        wallets = self.bank.own_keys(list[str], durable=True)
        orders = self.shop.own_keys(int, durable=True, sends=True)
        payments = orders.records("payments", str)

        @self.bank.on("append", once=True)
        async def append(request: Request, word: str) -> list[str]:
            wallets.of(request).state.append(word)
            return wallets.of(request).state

        @self.bank.on("assign", idempotent=True)
        async def assign(request: Request, word: str) -> None:
            wallets.of(request).state = [word]

        @self.bank.on("read", idempotent=True)
        async def read(request: Request) -> list[str]:
            return wallets.of(request).state

        async def pay(caller, wallet, handler=append):
            await trio.sleep(0.01)
            await caller.call(handler, wallet, "first")
            self.answered.add(wallet)

        @self.shop.on("order", once=True, cancellable=False)
        async def order(request: Request, kind: str, wallet: str) -> None:
            own = orders.of(request)
            match kind:
                case "inner":
                    await pay(request.node, wallet)
                case "sent" | "sent idempotent":
                    await own.send(append if kind == "sent" else assign, wallet, "first")
                case "reminder":
                    await own.remind("pay", after=0, data=wallet)
                case "consumer":
                    payments.of(request).append(wallet)

        @orders.on_reminder("pay", once=True)
        async def remind(request: Request, reminder: Reminder[str]) -> None:
            await pay(request.node, reminder.data)

        @payments.consume()
        async def consume(request: Request, record: DueRecord[str]) -> None:
            await pay(request.node, record.value)

        async def step(step: Step, wallet: str) -> None:
            await pay(step.node, wallet)

        @self.runs.workflow("purchase")
        async def purchase(run: WorkflowRun, wallet: str) -> None:
            await run.step(step, wallet)

        self.append, self.assign, self.read, self.pay, self.order, self.purchase = (
            append,
            assign,
            read,
            pay,
            order,
            purchase,
        )

    async def call(self, caller, kind, wallet, order):
        with suppress(CallError):
            if kind == "step":
                await self.purchase.start(caller, order, wallet)
            elif kind in OF_NODES:
                await caller.call(self.order, order, kind, wallet)
            else:
                caller = caller.repeated_as(wallet) if kind == "named" else caller
                await self.pay(caller, wallet, self.assign if "idempotent" in kind else self.append)


def possible_histories(kind, paused, seen, *, was_answered):
    """Return the last states of a wallet that are linearizable, if the later write has ``seen`` that state."""
    if was_answered or "first" in seen:
        histories = [["first", "later"]]
    else:
        histories = [["first"] if "idempotent" in kind else ["later", "first"]]
    may_be_sent_again = "caller" in paused if kind in OF_NODES else not was_answered
    if "idempotent" in kind and may_be_sent_again:
        histories.append(["first"])  # such a handler takes effect whenever its caller repeats the call
    return histories


def in_release_check(*values):
    return [pytest.param(value, marks=pytest.mark.release) for value in values]


def keys_of(cluster, node, service):
    return (key for key in map(str, count()) if cluster.owner_of(key, service=service) is node)


@pytest.mark.parametrize("seconds", [100, *in_release_check(1, 12, 3600)])
@pytest.mark.parametrize(
    "paused", ["owner", "forwarder", "caller owner", *in_release_check("caller", "forwarder owner")]
)
async def test_a_call_counts_once_and_undoes_no_later_write(cluster, seed, paused, seconds, in_a_sweep):
    program, points, begin = Program(), 16 if in_a_sweep else 5, trio.Event()
    owner, _ = await cluster.start(2, program.bank, profile=QUICK)
    caller, healthy = await cluster.start(2, program.shop, program.runs, profile=QUICK)
    (forwarder,) = await cluster.start(1, Service("front"), profile=QUICK)
    await cluster.settled()
    free = keys_of(cluster, owner, "bank")
    warm = next(free)
    wallets = {kind: list(islice(free, points)) for kind in OF_CLIENTS + OF_NODES}
    orders, runs = keys_of(cluster, caller, "shop"), keys_of(cluster, caller, "runs")

    async def call_all(through, kinds):
        await through.call(program.read, warm)  # opens the connections
        await begin.wait()
        async with trio.open_nursery() as nursery:
            for point in range(points):
                for kind in kinds:
                    order = next(runs if kind == "step" else orders)
                    nursery.start_soon(program.call, through, kind, wallets[kind][point], order)
                await trio.sleep(LONGEST_WAY / points)

    async def client(kinds, *, forward):
        async with connect(forwarder.node.me.address, healthy.node.me.address, forward=forward) as mesh:
            await call_all(mesh, kinds)

    await caller.node.call(program.read, warm)
    with cluster.isolate(healthy):  # so the clients begin at the forwarder
        direct = await cluster.run("direct", partial(client, OF_CLIENTS[:3], forward=False))
        forwarded = await cluster.run("forwarded", partial(client, OF_CLIENTS[3:], forward=True))
        await trio.sleep(0.1)
    roles = {"owner": [owner], "caller": [caller, direct, forwarded], "forwarder": [forwarder]}
    stopped = [process for role in paused.split() for process in roles[role]]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call_all, healthy.node, OF_NODES)
        await trio.sleep(1)
        with cluster.latency(0.002, 0.008), cluster.slow_storage(0.002, 0.008):
            begin.set()
            await trio.sleep(LONGEST_WAY - 0.001)
            for process in stopped:
                process.pause()
        await trio.sleep(seconds)
        answered_before = set(program.answered)
        seen = {}

        async def write_later(wallet):
            seen[wallet] = await healthy.node.call(program.append, wallet, "later")

        async with trio.open_nursery() as later:
            for wallet in chain(*wallets.values()):
                later.start_soon(write_later, wallet)
            await trio.sleep(0.5)
            for process in stopped:
                process.resume()
    await direct.wait()
    await forwarded.wait()
    await trio.sleep(40)

    wrong = []
    for kind, of_kind in wallets.items():
        for point, wallet in enumerate(of_kind):
            histories = possible_histories(kind, paused, seen[wallet], was_answered=wallet in answered_before)
            if kind in OF_CLIENTS and wallet not in program.answered:
                assert "caller" in paused, (kind, point)
                assert seconds > 15, "only so late can a retry not be told from a new call"
                histories.append(seen[wallet])
            if (found := await healthy.node.call(program.read, wallet)) not in histories:
                wrong.append((kind, point, found))
    assert wrong == []


@pytest.mark.parametrize(("blocks_for", "pauses"), [(1.2, 0), (0, 3)])
@pytest.mark.parametrize("forward", [False, True])
async def test_callers_that_wait_get_their_answers_for_one_ping_in_each_pause_and_none_under_load(
    cluster, monkeypatch, forward, blocks_for, pauses
):
    program, pings, ping = Program(), [], CallConnection.ping
    monkeypatch.setattr(CallConnection, "ping", lambda self, payload: (pings.append(payload), ping(self, payload)))
    (owner,) = await cluster.start(1, program.bank)
    (front,) = await cluster.start(1, Service("front"))
    await cluster.settled()

    async def client():
        async with connect(front.node.me.address, forward=forward) as mesh, trio.open_nursery() as nursery:
            await mesh.call(program.read, "ada")
            for _ in range(3):
                for handler, wallet in [(program.append, "ada"), (program.assign, "bob")] * 4:
                    nursery.start_soon(mesh.call, handler, wallet, "coin")
                if pauses:
                    owner.pause()
                    await trio.sleep(3)
                    owner.resume()
                compute(blocks_for)
                await trio.sleep(1)

    await (await cluster.run("client", client)).wait()
    assert pauses <= pings.count(b"waiting?") <= 2 * pauses  # a connection may be replaced
    assert await owner.node.call(program.read, "ada") == ["coin"] * 12


@pytest.mark.quick
@pytest.mark.parametrize(("caller", "seconds"), [("local", 3), ("local", 100), ("remote", 3), ("gone", 100)])
async def test_the_inner_call_of_a_paused_handler_is_new_only_if_its_caller_still_waits(cluster, caller, seconds):
    shop, stats = Service("shop"), Service("stats")
    shop.own_keys(int, durable=True)
    counts = stats.own_keys(int, replicas=0)
    works_for = 1 if caller == "gone" else 40  # the key would refuse the next owner's call after a long first run

    @stats.on("count", once=True)
    async def add(request: Request, amount: int) -> int:
        counts.of(request).state += amount
        return counts.of(request).state

    @shop.on("order", once=True, cancellable=False)
    async def order(request: Request) -> int:
        with trio.CancelScope(shield=True):  # it goes on even if its key has moved
            await trio.sleep(works_for)
            return await request.node.call(add, "all", 1)

    async def disturb():
        await trio.sleep(works_for - 0.5)
        await front.node.call(add, "all", 0)  # the key forgets its old answers
        owner.pause()
        await trio.sleep(seconds)
        await front.node.call(add, "all", 0)
        owner.resume()

    owner, *_ = await cluster.start(2 if caller == "gone" else 1, shop)
    (front,) = await cluster.start(1, stats)
    await cluster.settled()
    for second in range(0, 70, 5):
        await front.node.repeated_as(str(second)).call(add, "all", 0)
        await trio.sleep(5)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(disturb)
        node = owner.node if caller == "local" else front.node
        assert await node.within(300).call(order, next(keys_of(cluster, owner, "shop"))) == 1
    await trio.sleep(20)
    assert await front.node.call(add, "all", 0) == 1


@pytest.mark.parametrize("kind", ["once", "inner", "sent", "reminder", "consumer", "step"])
async def test_the_age_of_a_call_includes_the_sleep_of_its_machine(cluster, monkeypatch, kind):
    """Trio's clock stands meanwhile. With its age alone, the call would count again if its answer is forgotten."""
    program, ages, id_at = Program(), [], Deliveries.id_at

    def note_age(self, now):
        call_id = id_at(self, now)
        ages.append(call_id.age or 0)
        return call_id

    await cluster.start(2, program.bank)
    (caller,) = await cluster.start(1, program.shop, program.runs)
    await cluster.settled()
    owner = cluster.owner_of("ada", service="bank")
    await caller.node.call(program.read, "ada")
    async with trio.open_nursery() as nursery:
        owner.pause()
        nursery.start_soon(program.call, caller.node, kind, "ada", "order")
        await trio.sleep(0.5)
        monkeypatch.setattr(machine_sleep, "_slept", machine_sleep.time_slept() + 3600)
        caller.node.host.clock._boot_time_then += 3600
        monkeypatch.setattr(Deliveries, "id_at", note_age)
        owner.crash()
        await trio.sleep(10)
    assert 3600 < ages[0] < 3700
