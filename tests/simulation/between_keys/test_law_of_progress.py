"""The law of progress: once the faults end, each queue runs empty, or `doctor` names its record and a command frees it.

The seed draws crashes, stalled processes, callees that hang or fail, `Later`, outages of up to a month, and an export
and import. Each record is debited once, unless an operator has made its call anew. And an operator is needed only for a
record that a fault can have cut off, and not for those behind it.
"""

import json
import random
import re
from collections import Counter
from types import SimpleNamespace

import pytest
import trio

from swimring import DueRecord, Later, Request, Service
from swimring.admin.inspection.state_file import read_line, to_document
from swimring.admin.inspection.stored_work import StoredWork
from swimring.cli.cluster.doctor import FAILING_WORK, _read_parts
from swimring.cli.data.state import _Import, read_service
from swimring.cli.data.state_client import StateClient
from swimring.service import builtin_api

pytestmark = pytest.mark.crashes_on_purpose

KEYS = ["a", "b"]
DAY = 86_400
SPANS = [20, 3600, 9 * DAY, 30 * DAY]
RETRY = [1, 5, 300, 3 * DAY]


class Billing:
    """Each record is debited from a durable wallet, and counted in a key in memory."""

    def __init__(self, rng):
        self.app, self.statistics = app, statistics = Service("billing"), Service("statistics")
        keys, counters = app.own_keys(list[int], durable=True), statistics.own_keys(int, replicas=1)
        charges = keys.records("charges", int, keep=0)
        self.fails_until = self.waits_until = 0.0
        self.last_begun = Counter()
        self.stepped = trio.lowlevel.ParkingLot()

        async def step():
            self.stepped.unpark_all()
            await trio.sleep(rng.choice([0, 0.001, 0.01, 0.01, 0.01, 1]))

        @app.on("add", once=True)
        async def add(request: Request, count: int) -> None:
            for _ in range(count):
                charges.of(request).append(0)

        @app.on("debit", once=True)
        async def debit(request: Request, number: int) -> None:
            if trio.current_time() < self.fails_until:
                raise ConnectionError
            keys.of(request).state.append(number)

        @app.on("read", idempotent=True, shared=True)
        async def read(request: Request) -> tuple[list[int], int, int]:
            return keys.of(request).view, charges.of(request).last_id, charges.of(request).waiting

        @statistics.on("count", once=True)
        async def count(request: Request) -> None:
            counters.of(request).state += 1

        @statistics.on("hang", idempotent=True)
        async def hang(request: Request, seconds: float) -> None:
            await trio.sleep(seconds)

        @charges.consume(retry=RETRY)
        async def charge(request: Request, record: DueRecord[int]) -> None:
            self.last_begun[request.key] = record.id
            await step()
            if record.id % 3:  # the others share their commits
                with trio.fail_after(5):
                    await request.node.call(count, "all")
                    await request.node.call(debit, f"wallet {request.key}", record.id)
            await step()
            if (pause := self.waits_until - trio.current_time()) > 0:
                raise Later(after=pause, same_answers=True)

        self.add, self.read, self.hang = add, read, hang

    def at_risk(self):
        """Return the records that a fault at this moment can cut off."""
        return {(key, self.last_begun[key] + offset) for key in KEYS for offset in (0, 1)}


async def export_and_import(cluster):
    """Move all keys to an empty database. An export is no snapshot, so the work is paused for it."""
    for member in cluster.awake:
        member.node.ownership.set_reminders_paused(is_paused=True)
    await trio.sleep(8)
    lines = []
    await read_service(StateClient(cluster.awake[0].node, within=30), "billing", lines.append, prefix="")
    members = [*cluster.awake]
    for member in members:
        member.crash()
    await trio.sleep(1)
    assert cluster.database.rows  # reading them applies the requests that have arrived
    cluster.database._connection.execute("DELETE FROM swimring_states WHERE service = 'billing'")
    for member in members:
        await member.restart()
    await cluster.settled()
    nodes = [member.node for member in members]
    for node in nodes:
        node.ownership.set_reminders_paused(is_paused=True)
    header, *lines = [read_line(json.dumps(to_document(line))) for line in lines]
    run = _Import("export", header, service=None, replace=False, within=30)
    await run.read(SimpleNamespace(request=nodes[0].request, services=["billing"], cluster=""), enumerate(lines, 2))
    assert run.counts["errors"] + run.counts["skipped"] == 0
    for node in nodes:
        node.ownership.set_reminders_paused(is_paused=False)


async def inject(rng, fault, cluster, billing):
    member, span = rng.choice(cluster.awake), rng.choice(SPANS)
    match fault:
        case "crash":
            member.crash()
            await trio.sleep(rng.choice([0, 5]))
            await member.restart()
        case "stall":
            member.pause()
            await trio.sleep(rng.choice([3, 20, 100]))
            member.resume()
        case "hang":
            with trio.move_on_after(seconds := rng.choice([20, 100])):
                await cluster.awake[0].node.call(billing.hang, "all", seconds)
        case "failure":
            billing.fails_until = trio.current_time() + span
        case "later":
            billing.waits_until = max(billing.waits_until, trio.current_time() + span)
        case "outage":
            await cluster.power_cut(span)
        case "import":
            await export_and_import(cluster)


async def ask_doctor(cluster):
    """Return by key the record that `doctor` names, with the command that makes its call anew."""
    node, of = cluster.awake[0].node, {"rows": ["billing"]}
    reports = [await _read_parts(node.peer(member.name), [FAILING_WORK], of) for member in cluster.awake]
    findings = [*StoredWork(reports, ()).findings(for_operator=True)]
    assert all("--anew" in finding.do for finding in findings)
    return {finding.key: int(re.search(r"record (\d+) has failed", finding.found)[1]) for finding in findings}


async def test_each_queue_runs_empty_or_an_operator_can_free_it(cluster, seed, in_a_sweep):
    rng = random.Random(seed)
    billing = Billing(rng)
    await cluster.start(2 if in_a_sweep else 1, billing.app, billing.statistics)
    cut_off = set()

    faults = ["crash", "stall", "hang", "failure", "later", "outage", "outage", "import"]
    for fault in rng.choices(faults, k=5 if in_a_sweep else 3):
        await cluster.settled()
        for key in KEYS:
            await cluster.awake[0].node.call(billing.add, key, 6)
        with trio.move_on_after(2):
            for _ in range(rng.randrange(12)):
                await billing.stepped.park()
        at_risk = billing.at_risk()
        await inject(rng, fault, cluster, billing)
        if fault not in {"hang", "failure", "later"}:
            cut_off |= at_risk | billing.at_risk()
        if rng.random() < 0.5:  # until the queues go on, so that the next fault meets records with a history
            await trio.sleep_until(max(billing.fails_until, billing.waits_until))

    await trio.sleep_until(max(billing.fails_until, billing.waits_until, trio.current_time()) + 1.2 * RETRY[-1] + 900)
    node, made_anew = cluster.awake[0].node, set()
    while stuck := await ask_doctor(cluster):
        for key, record in stuck.items():
            assert (key, record) not in made_anew, "the command has not freed the record"
            assert (key, record) in cut_off, "a record is in doubt that no fault has cut off"
            made_anew.add((key, record))
            await node.call(builtin_api.restart_key, None, "billing", key.encode(), retry=("charges", None), anew=True)
        await trio.sleep(90)
    for key in KEYS:
        _, last_id, waiting = await node.call(billing.read, key)
        debits = Counter((await node.call(billing.read, f"wallet {key}"))[0])
        assert waiting == 0, "a queue has stopped, and doctor does not name it"
        assert debits.keys() == {number for number in range(1, last_id + 1) if number % 3}
        assert all(count <= 1 + ((key, number) in made_anew) for number, count in debits.items()), "a double debit"
