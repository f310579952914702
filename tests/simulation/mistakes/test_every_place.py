"""Every mistake of a user, in every place where code of a user runs.

Each cell asserts how far the harm reaches, what shows it, and that the work goes on after mended code is deployed.
docs/howto/when-something-is-stuck.md says the same in words.

The last part is the law of containment: whatever the code of any place raises or returns, the node stays whole.
"""

import logging
import random
import re
import traceback
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from swimring import CallError, Request, Service, open_node
from swimring._internal.nested_errors import linked_errors
from swimring.observe.metrics import Metrics
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.access.access_teams import logged
from tests.support.simulation.awkward_outcomes import OUTCOMES
from tests.support.simulation.mistaken_programs import BAD, GOOD, PLACES, Mistake
from tests.support.simulation.rare_probes import RARE_PROBES
from tests.support.simulation.supervisor import supervise
from tests.support.suite.tiers import all_but_first

MISTAKES = "raises", "unencodable", "hangs", "exits", "stalls"


class Cell(NamedTuple):
    reach: str | int
    """``work``: only this call, reminder or run. ``key``: the other calls of its key, too. A number: so many deaths."""
    sign: str | None
    """A log event, or a metric that is above 0."""
    command: str = ""
    """The method of the recipe without which the work does not go on."""


FAILS, KEY_FAILS, HOLDS_KEY = Cell("work", "handler.failed"), Cell("key", "handler.failed"), Cell("key", "turn.slow")
ONE_NODE, TWO_NODES, PARKED = Cell(1, "member.dead"), Cell(2, "call.deadly"), Cell(3, "reminder.parked")
EVERY_NODE = Cell(3, "member.dead")
"""A simulated node stalls without a report, as code does that holds the interpreter lock. So the call goes on and on.

tests/integration/test_stalled_call.py has these cells with reports, on real processes.
"""
STUCK, FIVE_NODES = Cell("work", "run.stuck", "retry"), Cell(5, "run.stuck", "retry")
JOB_FAILS = Cell("work", "job.failed", "start")
TIMES_OUT = Cell("work", "swimring_requests_deadline_exceeded_total")
JOB_RUNS_ON = Cell("work", 'swimring_service_gauge{gauge="running"')

OF_A_KEY = {
    "handler": (FAILS, FAILS, HOLDS_KEY, TWO_NODES, EVERY_NODE),
    "stream": (FAILS, FAILS, HOLDS_KEY, ONE_NODE, ONE_NODE),
    "middleware": (FAILS, FAILS, TIMES_OUT, TWO_NODES, EVERY_NODE),
    "initial": (KEY_FAILS, KEY_FAILS, Cell("key", "key.load_cancelled"), TWO_NODES, EVERY_NODE),
    "cache load": (KEY_FAILS, KEY_FAILS, Cell("key", "load.cancelled"), TWO_NODES, EVERY_NODE),
    "upgrade": (KEY_FAILS, KEY_FAILS, EVERY_NODE, TWO_NODES, EVERY_NODE),
    "reminder": (FAILS, FAILS, HOLDS_KEY, PARKED, PARKED),
    "job": (JOB_FAILS, JOB_FAILS, JOB_RUNS_ON, PARKED, PARKED),
    "workflow": (Cell("work", "run.failed", "retry"), STUCK, STUCK, PARKED, PARKED),
    "step": (STUCK, STUCK, STUCK, FIVE_NODES, FIVE_NODES),
}

# These two belong to no key, and harm each node that has the version. Their results are never encoded.
HARMLESS, WITHDRAWN = Cell("nothing", None), Cell("node", "service.withdrawn")
DIES, NEVER_JOINS = Cell("node", "member.dead"), Cell("node", None)
# A simulation has no `loop.blocked`, so tests/node/watches/test_loop_watch.py shows that sign of a stalled resource.
OF_A_NODE = {
    "health check": (WITHDRAWN, HARMLESS, WITHDRAWN, DIES, DIES),
    "resource": (NEVER_JOINS, HARMLESS, Cell("node", "resource.slow"), NEVER_JOINS, NEVER_JOINS),
}


def cells(table):
    cases = {
        f"{place} {kind}": (PLACES[place], kind, cell)
        for place, row in table.items()
        for kind, cell in zip(MISTAKES, row, strict=True)
    }
    return pytest.mark.parametrize(
        ("program_of", "kind", "cell"), all_but_first(pytest.mark.slow, cases.values()), ids=list(cases)
    )


async def answer_of(call, *arguments, within=5):
    """Return what the call returns, or ``"none"`` if it fails or takes too long."""
    try:
        with trio.fail_after(within):
            return await call(*arguments)
    except CallError, trio.TooSlowError:
        return "none"


async def check_other_keys(program, node):
    for key in GOOD:
        await program.begin(node, key)
    await trio.sleep(2)
    assert [await answer_of(program.result, node, key) for key in GOOD] == [1] * len(GOOD)


def is_shown(sign, caplog, metrics):
    return logged(caplog, sign) or re.search(f"^{re.escape(sign)}.* [1-9]", metrics.text().decode(), re.MULTILINE)


async def meet_mistake(program, node, cell):
    """Ask for the work of the bad key. While that is in progress, check a harm that stays within a node."""

    async def ask():
        assert await answer_of(program.result, node, BAD, within=45 if isinstance(cell.reach, int) else 15) != 1

    await program.begin(node, BAD)
    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        if isinstance(cell.reach, str):
            await trio.sleep(1)
            assert (await answer_of(program.look, node, BAD) == "none") == (cell.reach == "key")
            await check_other_keys(program, node)


async def check_work_goes_on(program, node, cell):
    if cell.command:
        await trio.sleep(15)
        assert await answer_of(program.result, node, BAD) != 1
        await getattr(program.app, cell.command)(node, BAD)
    with trio.fail_after(330 if cell == PARKED else 30):
        while await answer_of(program.result, node, BAD) != 1:  # noqa: ASYNC110 - virtual time
            await trio.sleep(20 if cell == PARKED else 1)


@pytest.mark.quick
@cells(OF_A_KEY)
async def test_a_mistake_for_one_key(cluster, caplog, program_of, kind, cell):
    caplog.set_level(logging.INFO)
    deaths = cell.reach if isinstance(cell.reach, int) else 0
    metrics = Metrics()
    async with supervise(cluster) as processes:
        mistake = Mistake(kind, processes)
        program = program_of(mistake)
        # On a single node, the other keys are surely beside the bad one. Three show how far a call spreads.
        count = 3 if cell in {TWO_NODES, EVERY_NODE} else 2 if deaths else 1
        profile = "lan" if deaths and kind != "exits" else RARE_PROBES  # only probes find a stalled node
        nodes = await cluster.start(count, program.app, gradual=False, profile=profile)
        [web] = await cluster.start(1, Service("web"), profile=profile)
        if cell.sign.startswith("swimring_"):
            metrics.watch(nodes[0].node)
        await cluster.settled()
        mistake.hosts = {one.name for one in nodes}
        assert not is_shown(cell.sign, caplog, metrics)
        with web.node.observed_by(metrics):
            await meet_mistake(program, web.node, cell)
        with trio.fail_after(900):
            while not is_shown(cell.sign, caplog, metrics):  # noqa: ASYNC110 - virtual time
                await trio.sleep(5)
        await trio.sleep(35 if deaths else 0)  # a further attempt would begin within this time
    await cluster.settled()
    assert processes.deaths == deaths
    if deaths:
        await check_other_keys(program, web.node)
    for one in nodes:
        await one.drain()
        mistake.hosts.remove(one.name)
        await one.restart()
        await cluster.settled()
    await check_work_goes_on(program, web.node, cell)


def open_new_node(cluster, app):
    """Open a node in a process of its own. A node of the cluster could not fail or stop while it starts."""
    return open_node(
        app, name="new", cluster=cluster.name, listen="0.0.0.0:7000", advertise="new:7000", insecure=True,
        join=cluster.seeds_for(cluster.nodes[1]), storage=cluster.database.connect("new"),
        network=cluster.network.at("new"), host=cluster.network.host("new"),
    )  # fmt: skip


async def is_in_ring(old):
    """Return whether the new node has taken keys during all of ten seconds."""
    samples = []
    for _ in range(20):
        await trio.sleep(0.5)
        samples.append("new" in old.node.ring("app"))
    return all(samples)


@cells(OF_A_NODE)
async def test_a_mistake_on_the_first_node_of_a_deploy(cluster, caplog, program_of, kind, cell):
    caplog.set_level(logging.INFO)
    errors = []

    async def main():
        await trio.sleep(0.1)
        try:
            async with open_new_node(cluster, program.app):
                await trio.sleep_forever()
        except* RuntimeError as group:
            errors.append("".join(traceback.format_exception(group)))

    cluster.stop_checks()  # they know only the nodes that the cluster has started
    async with supervise(cluster) as processes:
        mistake = Mistake(kind, processes)
        mistake.hosts = {"new"}
        program = program_of(mistake)
        _, old = await cluster.start(2, program.app)
        new = processes.others["new"] = await cluster.run("new", main)
        await trio.sleep(35)
        assert mistake.times
        assert await is_in_ring(old) == (cell == HARMLESS)
        assert cell.sign is None or logged(caplog, cell.sign)
        assert any("while opening" in error for error in errors) == (cell == NEVER_JOINS and kind == "raises")
        await check_other_keys(program, old.node)
        mistake.hosts = set()
    if new.running:
        new.crash()
    await new.restart()
    await trio.sleep(15)
    assert await is_in_ring(old)
    new.crash()


@pytest.mark.parametrize("place", [*OF_A_KEY, *OF_A_NODE])
def test_the_guarantees_name_the_signs_and_commands_of_each_place(place):
    page = (Path(__file__).parents[3] / "docs/howto/when-something-is-stuck.md").read_text()
    section = page.partition("## How far a bug reaches")[2].partition("\n## ")[0]
    for cell in (OF_A_KEY | OF_A_NODE)[place]:
        assert (cell.sign or "").partition("{")[0] in section
        assert f"{cell.command}`" in section


# ----------------------------------------------------------------------------------------------- the law of containment

ALWAYS = {("handler", "stray"), ("task", "stray"), ("route", "sys.exit"), ("handler", "refusal without fields")}
"""The cells that CI runs beside its sample."""


def outcomes_in(*, ends_node):
    """Cross places with `OUTCOMES`. CI runs one cell of each place, and the release check all."""
    outcomes = [outcome for outcome in OUTCOMES if outcome != "unsendable"]
    sample = set(zip(PLACES, cycle(random.Random(0).sample(outcomes, len(outcomes)))))
    cases = [
        pytest.param(place, outcome, marks=() if (place, outcome) in sample | ALWAYS else pytest.mark.release)
        for place, program in PLACES.items()
        for outcome in OUTCOMES
        if program.ends_node == ends_node and (program.sends_result or outcome != "unsendable")
    ]
    return pytest.mark.parametrize(("place", "outcome"), cases)


class Log(logging.Handler):
    """Loses a line that cannot be formatted, as the handlers of `logging` do. That of pytest would raise."""

    def __init__(self):
        super().__init__(logging.WARNING)
        self.text = ""
        self.events = set()

    def emit(self, record):
        with suppress(Exception):
            self.text += self.format(record)
            self.events.add(getattr(record, "event", None))


def replace_log(monkeypatch):
    """No fixture, since pytest adds its handler when the test begins."""
    logger = logging.getLogger("swimring")
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "handlers", [Log()])
    return logger.handlers[0]


class Bystanders:
    """A call and a task that begin before the mistake, and end after it."""

    def __init__(self):
        self.app = Service("bystander")
        self.released = trio.Event()
        self.steps = []

        @self.app.on("wait")
        async def wait(request: Request) -> None:
            await self.released.wait()

        @self.app.task
        async def task(_node):
            self.steps.append("the task begins")
            await self.released.wait()
            self.steps.append("the task ends")

        self._wait = wait

    async def call(self, node):
        await node.call(self._wait, "key")
        self.steps.append("the call returns")


async def end_of_work(program, node, key):
    """Return the result or the error of the work. It fails the test if the caller is left waiting."""
    with trio.fail_after(60):
        try:
            return await program.try_work(node, key)
        except Exception as error:  # noqa: BLE001 - built-in errors arrive as themselves
            return error


async def meet_outcome(program):
    bystanders = Bystanders()
    async with open_sim_cluster() as cluster:
        options = {"gradual": False, "profile": RARE_PROBES}
        [program.server] = await cluster.start(1, program.app, bystanders.app, **options, **program.options)
        [caller] = await cluster.start(1, Service("caller"), **options)
        Metrics().watch(program.server.node)
        await cluster.settled()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bystanders.call, caller.node)
            await trio.sleep(0.1)
            program.mistake.hosts = {program.server.name}
            bad = await end_of_work(program, caller.node, BAD)
            good = await end_of_work(program, caller.node, GOOD[0])
            bystanders.released.set()
            nursery.cancel_scope.deadline = trio.current_time() + 5
        assert (bad != 1) == program.fails_work, bad
        assert good == 1
        assert sorted(bystanders.steps) == ["the call returns", "the task begins", "the task ends"]
        assert program.server in cluster.running
        with trio.fail_after(60):
            await program.server.drain()


@pytest.mark.crashes_on_purpose
@outcomes_in(ends_node=False)
def test_whatever_code_raises_or_returns_stays_in_its_call_key_or_task(place, outcome, monkeypatch, request):
    if place.endswith("serializer of a state"):  # the state comes back with whatever it returns
        request.applymarker(pytest.mark.loses_data_on_purpose)
    log = replace_log(monkeypatch)
    program = PLACES[place](Mistake(outcome))
    run_simulation(meet_outcome, program, seed=0)
    assert program.mistake.times
    if (cause := program.shown_cause()) is not None:
        assert log.text
        assert cause in log.text
    assert ("instrument.dropped" in log.events) == (place == "instrument")


async def error_of_node(program):
    """Return what `open_node` raises within a minute."""
    errors = []

    async def main():
        try:
            async with open_new_node(cluster, program.app):
                await trio.sleep_forever()
        except BaseException as error:  # noqa: BLE001 - a resource may end its program with `sys.exit`
            errors.append(error)

    async with open_sim_cluster(rules=()) as cluster:
        await cluster.start(2, Service("old"), profile=RARE_PROBES)
        program.mistake.hosts = {"new"}
        await cluster.run("new", main)
        await trio.sleep(60)
        return errors[0] if errors else None


@pytest.mark.crashes_on_purpose
@outcomes_in(ends_node=True)
def test_whatever_the_resource_of_a_node_raises_ends_that_node_with_its_cause(place, outcome, monkeypatch):
    replace_log(monkeypatch)
    program = PLACES[place](Mistake(outcome))
    error = run_simulation(error_of_node, program, seed=0)
    assert program.mistake.times
    assert error is not None
    assert not isinstance(error, trio.Cancelled)
    if (cause := program.shown_cause()) is not None:
        assert cause in {type(linked).__name__ for linked in linked_errors(error)}
