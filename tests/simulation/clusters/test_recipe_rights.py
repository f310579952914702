"""The name of each method of a recipe is a right, which allows what that method returns and no more."""

import inspect
from types import SimpleNamespace

import pytest
import trio

from swimring import Request, Service, ServiceDown, StateUnavailable, recipes
from swimring.recipes import WorkflowRun
from swimring.recipes.workflows.run_state import Waiter
from tests.support.access.access_teams import ACCESS, logged, teams  # noqa: F401 - a fixture
from tests.support.suite.tiers import all_but_first

# ruff: noqa: F811 - the fixture

LONG = 7300
"""Seconds, more than twice the longest deadline of a call."""


async def load(key: str) -> int:
    return 7


def make_recipes():
    made = SimpleNamespace(
        cache=recipes.Cache("cache", int, load=load, fresh_for=1),
        values=recipes.KeyValue("values", int, replicas=1),
        locks=recipes.Locks("locks", lease=90, replicas=1),
        room=recipes.Presence("room", str),
        registry=recipes.Registry("registry"),
        jobs=recipes.Schedule("jobs", replicas=1),
        sets=recipes.Sets("sets", int, replicas=1),
        scores=recipes.SortedSets("scores", int, replicas=1),
        news=recipes.Topics("news", str),
        flows=recipes.Workflows("flows"),
    )
    made.go = made.flows.signal("go", int)

    @made.flows.workflow("ship")
    async def ship(run: WorkflowRun) -> int:
        return await run.wait(made.go)

    @made.flows.workflow("audit")
    async def audit(run: WorkflowRun) -> int:
        return await run.wait(made.go)

    @made.jobs.run("report", every=86_400)
    async def report(run: recipes.Run) -> None:
        pass

    made.ship, made.audit = ship, audit
    return made


R = make_recipes()
SERVICES = {name: one for name, one in vars(R).items() if isinstance(one, Service)}


async def collect(items):
    return [one async for one in items]


async def refuses_argument(call):
    """The handler has run, and found that the run does not fit the order."""
    with pytest.raises((ValueError, recipes.NoSuchRun)):
        await call


CALLS = {
    "cache": {"get": ["k"], "invalidate": ["k"]},
    "values": {
        "put": ["a", 1], "add": ["a"], "delete": ["b"], "put_many": [{"a": 1}], "delete_many": [["b"]],
        "get": lambda node: R.values.get(node, "k", confirmed=False),
        "entry": ["k"],
        "get_many": lambda node: R.values.get_many(node, ["k"], confirmed=False),
        "keys": lambda node: collect(R.values.keys(node, prefix="k")),
    },
    "locks": {"holder": ["k"], "holders": ["k"]},
    "room": {"people": ["k"]},
    "registry": {"people": ["k"], "names": [], "find": lambda node: R.registry.find(node, "k", role="primary")},
    "jobs": {"start": ["report"], "status": ["report"], "statuses": []},
    "sets": {
        "add": ["k", 1], "remove": ["k", 2], "delete": ["b"], "contains": ["k", 1], "size": ["k"], "members": ["k"],
        "union": ["k", "b"], "intersection": ["k", "k"], "difference": ["k", "b"],
        "keys": lambda node: collect(R.sets.keys(node)),
    },
    "scores": {
        "add": ["k", {1: 1}], "increment": ["k", 1], "remove": ["k", 2], "delete": ["b"], "contains": ["k", 1],
        "size": ["k"], "score": ["k", 1], "rank": ["k", 1], "range": ["k"], "range_by_score": ["k"], "top": ["k", 1],
        "remove_range": ["b", 0, 1], "remove_range_by_score": ["b", 0, 1],
        "keys": lambda node: collect(R.scores.keys(node)),
    },
    "news": {"publish": ["other", "text"]},
    "flows": {
        "ship.start": lambda node: R.ship.start(node, "k"),
        "status": ["k"], "steps": ["k"], "counts": [], "delete": ["b"],
        "runs": lambda node: collect(R.flows.runs(node)),
        "go.send": lambda node: refuses_argument(R.go.send(node, "b", 1)),
        "cancel": lambda node: refuses_argument(R.flows.cancel(node, "b")),
        "retry": lambda node: refuses_argument(R.flows.retry(node, "b")),
        "resolve": lambda node: refuses_argument(R.flows.resolve(node, "b", 1, again=True)),
    },
}  # fmt: skip
"""The methods that return at once, by their rights: their arguments, or a function that calls them."""
NARROWED = {"holder", "people", "names", "find", "statuses", "counts", "runs", "keys"}


def call(name, right, node):
    how = CALLS[name][right]
    return how(node) if callable(how) else getattr(SERVICES[name], right)(node, *how)


async def until(items, is_wanted):
    async for item in items:
        if is_wanted(item):
            return
    pytest.fail("the stream has ended")


async def watch_value(node, trouble):
    async with R.values.watch(node, "k") as items:
        await R.values.put(await trouble(), "k", 5)
        await until(items, lambda value: value == 5)


async def watch_prefix(node, trouble):
    async with R.values.watch_prefix(node, "p") as items:
        await R.values.put(await trouble(), "p1", 5)
        await until(items, lambda values: values == {"p1": 5})


async def hold(node, trouble):
    async with R.locks.hold(node, "k"):
        assert await R.locks.holder(await trouble(), "k")


def presence_blocks(service, person):
    async def join(node, trouble):
        async with service.join(node, "hall", "ada", person):
            assert await service.people(await trouble(), "hall") == {"ada": person}

    async def watch(node, trouble):
        async with service.watch(node, "k") as items, service.join(await trouble(), "k", "bob", person):
            await until(items, lambda change: "bob" in change.present)

    return {"join": join, "watch": watch}


async def announce(node, trouble):
    async with R.registry.announce(node, "db", "host:1"):
        assert await R.registry.find(await trouble(), "db")


async def subscribe(node, trouble):
    async with R.news.subscribe(node, "k") as items:
        await R.news.publish(await trouble(), "k", "text")
        assert (await anext(items)).payload == "text"


async def watch_run(node, trouble):
    async with R.flows.watch(node, "k") as items:
        await trouble()
        await until(items, lambda info: info.status == "done")


async def result(node, trouble):
    async def finish():
        await R.go.send(await trouble(), "k", 5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(finish)
        assert await R.ship.result(node, "k") == 5


BLOCKS = {
    "values": {"watch": watch_value, "watch_prefix": watch_prefix},
    "locks": {"hold": hold},
    "room": presence_blocks(R.room, "here"),
    "registry": presence_blocks(R.registry, recipes.Instance("host:1")) | {"announce": announce},
    "news": {"subscribe": subscribe, "listen": subscribe},
    "flows": {"watch": watch_run, "ship.result": result},
}
"""The methods that last. Each awaits ``trouble``, which returns a node of the service after crashes and a wait."""


def test_the_tables_have_each_method_that_takes_a_caller():
    for name, service in SERVICES.items():
        methods = inspect.getmembers(type(service), inspect.isfunction)
        public = {one for one, method in methods if one[0] != "_" and "caller" in inspect.signature(method).parameters}
        assert public <= {*CALLS[name], *BLOCKS.get(name, ())}, name


def allow(teams, name, rights, **others):
    """Give orders these ``rights``, and each further identity one right."""
    ids = "".join(f'{one} = "spiffe://shop.test/{one}"\n' for one in others)
    rules = "".join(f'allow.{one} = ["{right}"]\n' for one, right in others.items())
    text = ACCESS.replace("[identities]\n", f"[identities]\n{ids}")
    teams.write(f'{text}[services.{name}]\nrun_by = "inventory"\nallow.orders = {rights}\n{rules}')


@pytest.mark.parametrize("name", all_but_first(pytest.mark.release, SERVICES))
async def test_each_method_outlasts_crashes_and_hours_with_only_its_own_right(cluster, teams, caplog, name):
    blocks = BLOCKS.get(name, {})
    holders = {f"only{number}": right for number, right in enumerate(blocks)}
    allow(teams, name, [], **holders)
    owners = await cluster.start(2, SERVICES[name], tls=teams["inventory"])
    (caller,) = await cluster.start(1, tls=teams["orders"])
    nodes = {right: (await cluster.start(1, tls=teams.renew(one)))[0].node for one, right in holders.items()}
    await cluster.settled()
    is_over = trio.Event()

    async def trouble():
        await is_over.wait()
        return owners[0].node

    async def call_each():
        for right in CALLS[name]:
            allow(teams, name, [right], **holders)
            for one in cluster.running:
                await one.node.reload()
            await call(name, right, caller.node)

    await call_each()
    with trio.fail_after(float("inf")) as patience:
        async with trio.open_nursery() as nursery:
            for right, block in blocks.items():
                nursery.start_soon(block, nodes[right], trouble)
            await trio.sleep(5)
            for one in owners:
                one.crash()
                await call_each()
                await one.restart()
                await trio.sleep(10)  # until it has its copies again
            await trio.sleep(LONG)
            await call_each()
            is_over.set()
            patience.relative_deadline = 60
    assert logged(caplog) + logged(caplog, "access.unmatched") == []


async def start(cluster, teams, service, rights):
    """Return a node of ``service``, and nodes of orders with and without the file."""
    allow(teams, service.name, rights)
    started = [
        *await cluster.start(1, service, tls=teams["inventory"]),
        *await cluster.start(1, tls=teams["orders"]),
        *await cluster.start(1, tls=teams.unchecked("orders")),
    ]
    await cluster.settled()
    return [one.node for one in started]


async def first(opened):
    async with opened as items:
        return await anext(items)


@pytest.mark.parametrize("name", ["values", "locks", "registry", "jobs", "flows"])
async def test_a_narrow_right_returns_what_the_service_itself_gets(cluster, teams, name):
    rights = sorted(NARROWED & CALLS[name].keys())
    owner, *callers = await start(cluster, teams, SERVICES[name], rights)

    async def compare():
        await trio.sleep(5)
        for right in rights:
            expected = await call(name, right, owner)
            assert expected
            assert [await call(name, right, one.within(9)) for one in callers] == [expected] * 2, right

    match name:
        case "locks":
            async with R.locks.hold(owner, "k"):
                await compare()
        case "registry":
            async with R.registry.announce(owner, "k", "host:1", tags={"role": "primary"}):
                await compare()
        case "values":
            await R.values.put(owner, "k", 1)
            await compare()
        case "flows":
            for number in range(101):  # more than a page
                await R.ship.start(owner, number)
            await compare()
        case "jobs":
            await compare()


WIDER = {
    "* of values": lambda node: first(R.values.watch_prefix(node, "")),
    "* of flows": lambda node: collect(R.flows.runs(node)),
    "keys of values": lambda node: node.peer("n1").request(
        {"ns": "swimring", "cmd": "find_states", "service": "values"}
    ),
    "holder of locks": lambda node: R.locks.holders(node, "k"),
    "people of room": lambda node: first(node.open(R.room._feed, "0", ["k"])),
    "find of registry": lambda node: R.registry.people(node, "k"),
    "counts of flows": lambda node: collect(R.flows.runs(node)),
    "runs of flows": lambda node: node.find(R.flows._keys.states, {"status": "done"}),
    "ship.result of flows": lambda node: first(R.flows.watch(node, "k")),
}


@pytest.mark.parametrize("case", WIDER)
async def test_a_right_opens_nothing_wider(cluster, teams, case):
    right, name = case.split(" of ")
    _, caller, _ = await start(cluster, teams, SERVICES[name], [right])
    with pytest.raises(PermissionError):
        await WIDER[case](caller)


@pytest.mark.parametrize("rights", [["*", "swimring.find"], ["swimring.created", "watch"]])
async def test_rules_that_name_commands_keep_working(cluster, teams, rights):
    _, caller, _ = await start(cluster, teams, R.values, rights)
    assert await first(R.values.watch_prefix(caller, "")) == {}


async def test_the_right_to_a_result_reaches_only_runs_of_its_workflow(cluster, teams):
    owner, caller, _ = await start(cluster, teams, R.flows, ["ship.result"])
    await R.ship.start(owner, "s")
    await R.audit.start(owner, "a")
    assert [await caller.call(R.flows._keys.subscribe, run, Waiter("x", "y", 1)) for run in "sa"] == [True, False]
    with pytest.raises(recipes.NoSuchRun):
        await R.ship.result(caller, "a")
    teams.write("enforce = false\n" + teams.text)
    await owner.reload()
    assert await caller.call(R.flows._keys.subscribe, "a", Waiter("x", "y", 1))


@pytest.mark.parametrize("right", ["*", "ship.result"])
async def test_a_wait_for_a_result_ends_at_its_limit_in_an_outage_and_without_nodes(cluster, teams, right):
    _, caller, _ = await start(cluster, teams, R.flows, [right])
    with trio.move_on_after(200) as patience:
        with cluster.storage_away(), pytest.raises((StateUnavailable, trio.TooSlowError)):
            await R.ship.result(caller.within(20), "s")
        await cluster.running[0].drain()
        with pytest.raises(ServiceDown):
            await R.ship.result(caller.within(20), "s")
    assert not patience.cancelled_caught


async def test_a_name_that_the_program_has_registered_means_only_that_handler(cluster, teams):
    scores = make_recipes().scores

    async def own(request: Request) -> str:
        return "own"

    handlers = [scores.on(name)(own) for name in ("top", "keys")]
    _, caller, _ = await start(cluster, teams, scores, ["top", "keys"])
    assert [await caller.call(one, "k") for one in handlers] == ["own"] * 2
    with pytest.raises(PermissionError):
        await scores.top(caller, "k", 1)
    with pytest.raises(PermissionError, match="may not list"):
        await collect(scores.keys(caller))


async def test_a_rule_that_matches_nothing_is_a_warning_at_the_start_and_after_a_change(cluster, teams, caplog):
    owner, *_ = await start(cluster, teams, R.flows, ["ship_result", "ship", "*", "swimring.find"])
    allow(teams, "flows", ["xyz"])
    await owner.reload()
    assert logged(caplog, "access.unmatched") == [
        "the access file allows 'ship_result' of flows, which has no such handler or method: "
        "did you mean 'ship.result'?",
        "the access file allows 'xyz' of flows, which has no such handler or method",
    ]
