"""Each example alert fires in its incident, and none in a healthy cluster, judged by promtool on emitted metrics."""

import functools
import itertools
import json
import random
import re
import shutil
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
import yaml

from swimring import CallError, NodeView, Reminder, Request, Service, open_node
from swimring.admin.http.findings import of_calls
from swimring.asgi.request_counter import counted
from swimring.client import connect
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.testing import allow, open_sim_cluster, run_simulation
from tests.support.access.certificate_authority import Authority
from tests.support.monitoring.failing_post import Post
from tests.support.monitoring.prometheus import POD_MONITOR, RULES, Prometheus
from tests.support.monitoring.sending_bank import Bank
from tests.support.monitoring.web_requests import send_request, web
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool: apt install prometheus")

MINUTE = 60
SITUATIONS = {}
"""By name: the scenario, and all alerts that fire in it."""


def situation(name, alerts="", **arguments):
    def register(scenario):
        SITUATIONS[name] = functools.partial(scenario, **arguments), set(alerts.split())
        return scenario

    return register


# ------------------------------------------------------------------------------------------------------------- calls


class SoldOut(Exception):
    pass


async def answer(rng):
    await trio.sleep(0.05)
    return 1


async def bug(rng):
    return 1 // 0


async def key_error(rng):
    return {}["price"]


async def some_key_errors(rng):
    return await (key_error if rng.random() < 0.4 else answer)(rng)


async def sold_out(rng):
    if rng.random() < 0.5:
        raise rng.choice([SoldOut(), ExceptionGroup("all items", [SoldOut()])])
    return 1


async def hang(rng):
    await trio.sleep_forever()


async def unreadable(rng):
    return "3 EUR"


api = Service("shop", contract=True, errors=[SoldOut])


@api.on("buy", idempotent=True)
async def buy(request: Request) -> int: ...


class Shop:
    """A version of the service. A test deploys another one by setting ``behaviour``."""

    def __init__(self, behaviour=answer, cmd="buy"):
        self.behaviour = behaviour
        self.app = Service("shop", errors=[SoldOut])
        rng = random.Random(1)

        @self.app.on(cmd, idempotent=True)
        async def handle(request: Request) -> int | str:
            return await self.behaviour(rng)


async def keep_buying(caller, every=3, keys=(None, "tea", None, "rice", None, "salt")):
    for key in itertools.cycle(keys):
        with suppress(CallError, KeyError, SoldOut, ExceptionGroup, trio.TooSlowError, TimeoutError):
            await caller.within(2).call(buy, key)
        await trio.sleep(every)


async def keep_buying_as_client(*arguments):
    async with connect("n1:7979") as mesh:
        await keep_buying(mesh, *arguments)


async def start_caller(prometheus, tasks):
    [caller] = await prometheus.start(1)
    tasks.start_soon(keep_buying, caller.node)


@situation("a bug everywhere", "CallsFail HandlersFail", new=bug)
@situation("a bug everywhere, and clients call", "HandlersFail", new=bug, by_client=True)
@situation("KeyError everywhere, and clients call", "ErrorsRise", new=key_error, by_client=True, after=13)
@situation("handlers hang", "CallsFail HandlersFail HandlersTimeOut", new=hang)
@situation("an unreadable result", "CallsFail", new=unreadable)
@situation("half of the calls are sold out", new=sold_out, after=13)
@situation("a steady 40 % of KeyError", old=some_key_errors, new=some_key_errors, by_client=True, after=16)
@situation("a bug for one minute", new=bug, lasting=1)
async def deploy(prometheus, tasks, *, new, old=answer, by_client=False, after=1, lasting=10):
    shop = Shop(old)
    await prometheus.start(2, shop.app)
    if by_client:
        tasks.start_soon(keep_buying_as_client)
    else:
        await start_caller(prometheus, tasks)
    await trio.sleep(after * MINUTE)
    shop.behaviour = new
    await trio.sleep(lasting * MINUTE)
    shop.behaviour = old
    await trio.sleep((10 - lasting) * MINUTE)


@situation("a bug in a canary of 1 %", "HandlersFail", new=bug, after=1)
@situation("KeyError in a canary of 1 %", "ErrorsRise", new=key_error, after=13)
async def canary(prometheus, tasks, *, new, after):
    await prometheus.start(1, Shop().app, weight=99)
    with trio.move_on_after(after * MINUTE):
        await keep_buying_as_client(10)
    await prometheus.start(1, Shop(new).app)
    tasks.start_soon(keep_buying_as_client, 0.3, [None])
    await trio.sleep(10 * MINUTE)


@situation("a handler was removed", "CallsFail")
async def removed_handler(prometheus, tasks):
    await prometheus.start(1, Shop(cmd="purchase").app)
    await start_caller(prometheus, tasks)
    await trio.sleep(10 * MINUTE)


@situation("callers cancel")
async def cancellations(prometheus, tasks):
    [node] = await prometheus.start(1, Shop(hang).app)
    for _ in range(2 * MINUTE):
        async with trio.open_nursery() as call:
            call.start_soon(node.node.call, buy)
            await trio.sleep(5)
            call.cancel_scope.cancel()


@situation("2.5 % of the calls of replicated keys time out", "CallsFail HandlersTimeOut")
async def diluted_time_outs(prometheus, tasks):
    carts = Carts(replicas=2)
    node, *_ = await prometheus.start(3, carts.app)
    for _ in range(9):
        await carts.call(node, "fill", keys=39)
        with trio.move_on_after(1):
            await carts.call(node, "hang")
        await trio.sleep(MINUTE)


@situation("one key gets 120 calls a second", "LoadUneven", rates=[120, 0, 0])
@situation("one key gets 80 calls a second", rates=[80, 0, 0])
@situation("a node gets 2.5 times the calls of the median", rates=[200, 80, 20])
async def uneven_load(prometheus, tasks, *, rates):
    prometheus.call_weight = 1200
    nodes = await prometheus.start(3, Shop().app)
    await prometheus.cluster.settled()
    for node, rate in zip(nodes, rates, strict=True):
        key = next(key for key in map(str, itertools.count()) if node.node.ring("shop").lookup(key) == node.name)
        if rate:
            tasks.start_soon(keep_buying, node.node, prometheus.call_weight / rate, [key])
    await trio.sleep(22 * MINUTE)


@situation("a route fails for every third request", "WebRequestsFail", statuses=[200, 200, 500])
@situation("a route fails for one request in 40, and visitors make mistakes", statuses=[500, *[200, 404, 422] * 13])
async def failing_route(prometheus, tasks, *, statuses):
    await prometheus.start(1)
    for status in itertools.islice(itertools.cycle(statuses), 100):
        await trio.sleep(5)
        await send_request(counted(web, prometheus.routes["n1"].web), f"/price/MARK-path?status={status}")


@situation("a health check fails", "ServiceWithdrawn")
async def failing_check(prometheus, tasks):
    app = Shop().app

    @app.health_check(every=10)
    async def is_well(node: NodeView) -> bool:
        return node.name != "n1"

    await prometheus.start(2, app)
    await trio.sleep(13 * MINUTE)


# ----------------------------------------------------------------------------------------------------------- members


@situation("an idle cluster", crashes=0)
@situation("one crash", crashes=1, is_idle=False)
@situation("an idle service is gone", "ServiceWithoutNodes", crashes=2, minutes=4)
@situation("no node is left to scrape", "ServiceWithoutNodes", crashes=3, minutes=3)
async def crash(prometheus, tasks, *, crashes, is_idle=True, minutes=12):
    nodes = [*await prometheus.start(2, Shop().app), *await prometheus.start(1)]
    if not is_idle:
        tasks.start_soon(keep_buying, nodes[-1].node)
    await trio.sleep(1.5 * MINUTE)
    for node in nodes[:crashes]:
        node.crash()
    await trio.sleep(minutes * MINUTE)


@situation("two of three nodes die", "TooFewNodes", count=3, lost=2)
@situation("one of two expected nodes dies", "TooFewNodes", count=2, lost=1, expect=2)
@situation("one of three nodes dies, and two are expected", count=3, lost=1, expect=2)
@situation("three nodes are scaled down to one", count=3, lost=2, is_planned=True)
async def fewer_nodes(prometheus, tasks, *, count, lost, expect=1, is_planned=False):
    nodes = await prometheus.start(count, Shop().app, expect=expect)
    await trio.sleep(1.5 * MINUTE)
    for node in nodes[:lost]:
        if is_planned:
            await node.drain()
        else:
            node.crash()
    await trio.sleep(9 * MINUTE)


@situation("a certificate expires in 13 days", "CertificateExpires", days=13)
@situation("a certificate expires in 15 days", days=15)
async def old_certificate(prometheus, tasks, *, days):
    skew = (prometheus.began - datetime.now(UTC)).total_seconds()  # the dashboard judges by the node's date
    with allow("certificates are files"), tempfile.TemporaryDirectory() as folder:
        end = prometheus.began + timedelta(days)
        await prometheus.start(1, tls=Authority(Path(folder)).issue(not_after=end), skew=skew)
        await trio.sleep(7 * MINUTE)


@situation("one of two services is gone", "ServiceWithoutNodes")
async def lost_service(prometheus, tasks):
    await prometheus.start(1, Service("other"))
    [node] = await prometheus.start(1, Shop().app)
    await trio.sleep(1.5 * MINUTE)
    node.crash()
    await trio.sleep(4 * MINUTE)


@situation("a roll")
async def roll(prometheus, tasks):
    carts = Carts()
    await start_caller(prometheus, tasks)
    nodes = await prometheus.start(2, Shop().app, carts.app, join=["n1:7979"])
    await carts.call(nodes[0], "fill", keys=10)
    for _ in range(8):
        await trio.sleep(70)
        nodes += await prometheus.start(1, Shop().app, carts.app, join=["n1:7979"])
        await nodes.pop(0).drain()


@situation("a partition", "RingsDisagree SplitBrain")
async def partition(prometheus, tasks):
    first, *others = await prometheus.start(3, Shop().app)
    with prometheus.cluster.partition(first, others):
        await trio.sleep(7 * MINUTE)


@situation("a member stalls in each minute", "MemberFlapping", stall=20, times=11, every=MINUTE)
@situation("a loop is blocked in each second", "LoopLags", stall=0.6, times=4 * MINUTE, every=1)
async def stalls(prometheus, tasks, *, stall, times, every):
    node, _ = await prometheus.start(2, profile="lan")
    for _ in range(times):
        node.pause()
        await trio.sleep(stall)
        node.resume()
        await trio.sleep(every - stall)


async def run_stranger(network, host, *join):
    settings = {"name": host, "listen": f"{host}:7979", "join": join, "profile": "wan", "insecure": True}
    async with open_node(cluster="other", network=network.at(host), host=network.host(host), **settings):
        await trio.sleep_forever()


@situation("a node of another cluster tries to join", "StrangersKnock")
async def stranger(prometheus, tasks):
    await prometheus.start(1)
    tasks.start_soon(run_stranger, prometheus.cluster.network, "stranger", "n1:7979")
    await trio.sleep(15 * MINUTE)


@situation("a node has the address of a dead member of another cluster")
async def reused_address(prometheus, tasks):
    network = prometheus.cluster.network
    tasks.start_soon(run_stranger, network, "stranger")
    await network.run("n1", run_stranger, network, "n1", "stranger:7979")
    await trio.sleep(10)
    network.crash("n1")
    [node] = await prometheus.start(1)
    await trio.sleep(20 * MINUTE)
    assert node.node.statistics().gossip.refused["stream:cluster"] > 5


# ------------------------------------------------------------------------------------------------------------- state


class Carts:
    def __init__(self, **options):
        self.app = Service("carts")
        self.keys = self.app.own_keys(bytes, **{"replicas": 0} | options)

        @self.app.on("fill", once=True)
        async def fill(request: Request, size: int = 1) -> None:
            self.keys.of(request).state = b"MARK-state".ljust(size)[:size]

        @self.app.on("delete")
        async def delete(request: Request) -> None:
            await self.keys.of(request).delete()

        @self.app.on("hang")
        async def hold_turn(request: Request) -> None:
            await trio.sleep_forever()

    async def call(self, node, cmd, keys=1, **fields):
        for number in range(keys):
            await node.node.request({"ns": "carts", "cmd": cmd, "key": f"cart {number}", **fields})


@situation("states fill their memory", "StateMemoryFillsUp")
async def full_memory(prometheus, tasks):
    carts = Carts()
    [node] = await prometheus.start(1, carts.app, state_memory=2**20)
    await carts.call(node, "fill", keys=28, size=31_000)
    await trio.sleep(7 * MINUTE)


@situation("the states of two nodes would not fit on one", "NoNodeToSpare", keys=100)
@situation("the states of two nodes would just fit on one", keys=85)
async def half_full_memory(prometheus, tasks, *, keys):
    carts = Carts()
    node, _ = await prometheus.start(2, carts.app, state_memory=2**20)
    await prometheus.cluster.settled()
    await carts.call(node, "fill", keys=keys, size=10_000)
    await trio.sleep(7 * MINUTE)


@situation("keys are deleted while a member is dead", "DeletedKeysPileUp")
async def deletions(prometheus, tasks):
    carts = Carts()
    node, dead = await prometheus.start(2, carts.app, state_memory=2**20, join=["n1:7979"])
    await carts.call(node, "fill", keys=200)
    dead.freeze()
    await prometheus.cluster.settled()
    await carts.call(node, "delete", keys=200)
    await trio.sleep(7 * MINUTE)


@situation("a new node has no memory for its copies", "HandOverStuck StateMemoryFillsUp NoNodeToSpare")
async def stuck_hand_off(prometheus, tasks):
    carts = Carts(replicas=1)
    [node] = await prometheus.start(1, carts.app)
    await carts.call(node, "fill", keys=50, size=31_000)
    await prometheus.start(1, carts.app, state_memory=2**20)
    await trio.sleep(22 * MINUTE)


@situation("a drain would take too long", "HandOverTooLong", keys=90)
@situation("a drain would just end in time", keys=80)
async def many_keys(prometheus, tasks, *, keys):
    carts = Carts()
    [node] = await prometheus.start(1, carts.app, hand_over_within=0.01)
    await carts.call(node, "fill", keys=keys)
    await trio.sleep(17 * MINUTE)


@situation("reminders take 20 minutes", "RemindersLate", keys=60)
@situation("reminders of durable keys take 20 minutes", "RemindersLate", keys=60, durable=True)
@situation("reminders take 12 minutes", keys=36)
async def late_reminders(prometheus, tasks, *, keys, durable=False):
    carts = Carts(durable=durable, reminders_at_once=1)

    @carts.app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> None:
        await carts.keys.of(request).remind("expire", after=1)

    @carts.keys.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder) -> None:
        await trio.sleep(20)

    [node] = await prometheus.start(1, carts.app)
    await carts.call(node, "plan", keys=keys)
    await trio.sleep(18 * MINUTE)


@situation("the database is away", "StorageDoesNotAnswer")
async def storage_away(prometheus, tasks):
    await prometheus.start(1, Carts(durable=True).app)
    with prometheus.cluster.storage_away():
        await trio.sleep(4 * MINUTE)


@situation("a backup is restored under a running node", "RowsRewound")
async def restore_under_a_node(prometheus, tasks):
    carts = Carts(durable=True)
    [node] = await prometheus.start(1, carts.app)
    execute = prometheus.cluster.database._connection.execute
    await carts.call(node, "fill", size=1)
    await trio.sleep(1.5 * MINUTE)
    execute("CREATE TABLE backup AS SELECT * FROM swimring_states")
    await carts.call(node, "fill", size=2)
    execute("REPLACE INTO swimring_states SELECT * FROM backup")
    await carts.call(node, "fill", size=3)
    await trio.sleep(3 * MINUTE)


@dataclass
class Basket:
    items: int = 0

    @property
    def share(self) -> float:
        return 1 / self.items


@situation("an indexed property raises", "StatesUnindexed")
async def failing_property(prometheus, tasks):
    app = Service("baskets")
    baskets = app.own_keys(Basket, durable=True, find_by=["share"])

    @app.on("put", once=True)
    async def put(request: Request, items: int) -> None:
        baskets.of(request).state = Basket(items)

    [node] = await prometheus.start(1, app)
    for items in 1, 0:
        await node.node.call(put, "ada", items)
        await trio.sleep(2 * MINUTE)


@situation("both sides of a short partition write a key in memory", "StatesOverwritten")
async def two_writers(prometheus, tasks):
    carts = Carts(replicas=1)
    first, second = await prometheus.start(2, carts.app, profile="lan")
    await trio.sleep(MINUTE + 1)
    with prometheus.cluster.partition(first, second):
        for size, node in enumerate((first, second), start=1):
            await node.node.wait_ring("carts", nodes=1)
            await carts.call(node, "fill", size=size)
    await trio.sleep(3 * MINUTE)


@situation("the only node of a zone is full", "WritesInOneZone StateMemoryFillsUp", lone_memory=2**20)
@situation("the only node of a zone has room", lone_memory=2**26)
async def small_zone(prometheus, tasks, *, lone_memory):
    carts = Carts(replicas=1)
    node, _ = await prometheus.start(2, carts.app, zone="a")
    await prometheus.start(1, carts.app, zone="b", state_memory=lone_memory)
    await trio.sleep(1.5 * MINUTE)
    for key in range(20):
        with suppress(CallError):  # the full node refuses the new keys that it owns
            await carts.call(node, "fill", key=key, size=100_000)
    await trio.sleep(7 * MINUTE)


@situation("a restored cluster stays paused", "WorkPaused", minutes=33)
@situation("a restored cluster is resumed after 20 minutes", minutes=20)
async def paused_work(prometheus, tasks, *, minutes):
    carts = Carts(durable=True)

    @carts.app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> None:
        await carts.keys.of(request).remind("expire", after=1)

    @carts.keys.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder) -> None:
        pass

    [node] = await prometheus.start(1, carts.app, paused=True)
    await carts.call(node, "plan")
    await trio.sleep(minutes * MINUTE)
    await node.node.set_for_all("reminders", "running")
    await trio.sleep((34 - minutes) * MINUTE)


@situation("a handler keeps the turn of its key", "TurnStuck", minutes=7)
@situation("a handler has the turn of its key for four minutes", minutes=4)
async def long_turn(prometheus, tasks, *, minutes):
    carts = Carts()
    [node] = await prometheus.start(1, carts.app)
    with trio.move_on_after(minutes * MINUTE):
        await carts.call(node, "hang")
    await trio.sleep(3 * MINUTE)


@situation("a reminder kills its nodes", "ReminderParked")
async def deadly_reminder(prometheus, tasks):
    carts = Carts(durable=True)

    @carts.app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> None:
        await carts.keys.of(request).remind("expire", after=1)

    @carts.keys.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder) -> None:
        began.send_nowait(None)
        await trio.sleep_forever()

    began, attempts = trio.open_memory_channel(1)
    [node] = await prometheus.start(1, carts.app)
    await carts.call(node, "plan")
    for _ in range(3):
        await attempts.receive()
        node.crash()
        await node.restart()
    await trio.sleep(2 * MINUTE)


@situation("the receiver of a sent call refuses it", "SentCallStuck", minutes=9)
@situation("the receiver of a sent call refuses it for two minutes", minutes=2)
async def refused_sent_call(prometheus, tasks, *, minutes):
    bank = Bank(durable=True)
    [node] = await prometheus.start(1, bank.app)
    await node.node.call(bank.pay, "ada", "bob", 5)
    await trio.sleep(minutes * MINUTE)
    bank.trouble = None
    await trio.sleep((9 - minutes) * MINUTE)


@situation("a consumer fails", "QueueStuck", minutes=9)
@situation("a consumer fails for two minutes", minutes=2)
async def failing_consumer(prometheus, tasks, *, minutes):
    post = Post()
    [node] = await prometheus.start(1, post.app)
    await node.node.call(post.write, "ada")
    await trio.sleep(minutes * MINUTE)
    post.is_down = False
    await trio.sleep((9 - minutes) * MINUTE)


@situation("a step of a workflow has used up its tries", "RunStuck")
async def stuck_run(prometheus, tasks):
    flows = Workflows("flows", tries=1)

    async def charge(step: Step) -> None:
        raise TimeoutError("the bank is silent")

    @flows.workflow("pay")
    async def pay(run: WorkflowRun) -> None:
        await run.step(charge)

    [node] = await prometheus.start(1, flows)
    await pay.start(node.node, "order")
    await trio.sleep(2 * MINUTE)


@situation("a called handler fails a run by a bug", "RunFailed", errors=[])
@situation("a called handler fails a run by a declared error", errors=[KeyError])
async def failed_run(prometheus, tasks, *, errors):
    flows = Workflows("flows", errors=errors)

    @flows.workflow("order")
    async def order(run: WorkflowRun) -> None:
        await run.call(buy, "tea")

    [node] = await prometheus.start(1, flows, Shop(key_error).app)
    await trio.sleep(2 * MINUTE)
    await order.start(node.node, "order")
    await trio.sleep(3 * MINUTE)


# --------------------------------------------------------------------------------------------------------- the tests


def scraped(name, monitor=POD_MONITOR):
    async def main():
        async with open_sim_cluster(rules=()) as cluster, trio.open_nursery() as tasks:
            prometheus = Prometheus(cluster, monitor)
            tasks.start_soon(prometheus.scrape)
            tasks.start_soon(prometheus.read_dashboard)
            await SITUATIONS[name][0](prometheus, tasks)
            tasks.cancel_scope.cancel()
        return prometheus

    return run_simulation(main, seed=1, time_limit=40 * MINUTE)


@pytest.mark.parametrize("name", all_but_first(pytest.mark.release, SITUATIONS))
def test_exactly_the_alerts_of_a_situation_fire_and_each_has_its_finding(name, tmp_path, monkeypatch):
    if "LoadUneven" in SITUATIONS[name][1]:
        monkeypatch.setattr(of_calls, "BUSY_RATE", 0.05)  # the dashboard knows no `call_weight`
    prometheus = scraped(name)
    fired = prometheus.fired(tmp_path)
    assert fired == SITUATIONS[name][1]
    assert "MARK" not in json.dumps(prometheus.findings)
    checks = {group["check"] for group in prometheus.findings}
    for rule in yaml.safe_load(RULES)["groups"][0]["rules"]:
        if rule["alert"].removeprefix("Swimring") in fired and name != "no node is left to scrape":
            assert checks & set(rule["annotations"]["finding"].split()), rule["alert"]


def test_each_alert_has_an_incident():
    tested = set().union(*(alerts for _, alerts in SITUATIONS.values()))
    assert set(re.findall(r"alert: Swimring(\w+)", RULES)) == tested


def test_a_sum_over_all_instances_would_miss_the_canary(tmp_path):
    planted = RULES.replace("(job, instance, service)", "(job, service)")
    assert scraped("a bug in a canary of 1 %").fired(tmp_path, planted) == set()


@pytest.mark.parametrize(("honors", "alerts"), [(False, set()), (True, {"ServiceWithoutNodes"})])
def test_a_service_monitor_hides_a_lost_service_unless_it_honors_labels(tmp_path, honors, alerts):
    spec = {"endpoints": [{"port": "admin", "honorLabels": honors}]}
    monitor = POD_MONITOR | {"kind": "ServiceMonitor", "spec": spec}
    assert scraped("one of two services is gone", monitor).fired(tmp_path) == alerts


@pytest.mark.parametrize(("count", "alerts"), [(0, set()), (2, {"StatesOverwritten"})])
def test_a_loss_before_the_first_scrape_of_its_node_is_an_alert(tmp_path, count, alerts):
    prometheus = Prometheus(cluster=None)
    prometheus._series['swimring_states_overwritten_total{instance="n1"}'] = dict.fromkeys(range(3, 6), count)
    prometheus._minute = 6
    assert prometheus.fired(tmp_path) == alerts
