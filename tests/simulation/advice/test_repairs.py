"""The conditions of the advice on changed classes and on stuck work."""

import sys
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest
import trio

from swimring import Reminder, Request, Serializer, Service, upgrade
from swimring.codec import encode
from swimring.recipes import Run, Schedule
from tests.support.suite.page_programs import program_of


def counters():
    app = Service("counters")
    counts = app.own_keys(int, durable=True)

    @app.on("add", once=True)
    async def add(request: Request, amount: int) -> int:
        counts.of(request).state += amount
        return counts.of(request).state

    return app, counts, add


@pytest.fixture
def orders(monkeypatch):
    monkeypatch.setitem(sys.modules, "changes", program_of("howto/change-a-class.md", "# changes.py"))
    return program_of("howto/change-a-class.md", "# orders.py")


async def test_a_plain_dict_counts_as_the_first_version(cluster, orders):
    [server] = await cluster.start(1, orders.program(orders.SecondDeploy, euro=100))
    key = {"ns": "orders", "key": "k1"}
    await server.node.request({**key, "cmd": "place", "order": {"price": 500, "comment": "ring"}})
    assert "price=50100, comment=''" in await server.node.request({**key, "cmd": "tip"})


def test_a_late_renaming_overwrites_what_the_new_field_holds(orders):
    assert Serializer(orders.SecondDeploy).load(encode({"note": "old", "comment": "new"})).comment == "old"


@pytest.mark.parametrize("only_if_missing", [False, True])
def test_a_late_upgrade_keeps_a_drawn_id_only_if_it_fills_missing_ones(only_if_missing):
    computed, stored = {"id": UUID(int=1)}, {"id": UUID(int=2)}

    @upgrade(2, lambda fields: computed | fields if only_if_missing else fields | computed)
    @dataclass
    class Order:
        id: UUID = field(default_factory=uuid4)

    assert (Serializer(Order).load(encode(stored)).id == stored["id"]) == only_if_missing


@pytest.mark.slow
@pytest.mark.parametrize("is_named", [False, True])
async def test_the_call_of_a_reminder_counts_once_after_a_minute_with_or_without_a_name(cluster, is_named):
    app, counts, add = counters()

    @app.on("post", once=True)
    async def post(request: Request) -> None:
        await counts.of(request).remind("send", after=0)

    @counts.on_reminder("send", shared=True)
    async def send(request: Request, reminder: Reminder) -> None:
        named = request.node.repeated_as(reminder.call_id, compare_fields=False)
        await (named if is_named else request.node).call(add, "bob", 1)
        raise ConnectionError("the provider is down")

    [server] = await cluster.start(1, app)
    await server.node.call(post, "ada")
    for _ in range(16):
        await trio.sleep(10)
        count = await server.node.call(add, "bob", 1000)
    assert count % 1000 == 1


async def test_a_start_after_a_failed_run_counts_its_named_rows_again(cluster):
    app, _, add = counters()
    jobs = Schedule("jobs", replicas=1)

    @jobs.run("bill", every=10**7)
    async def bill(run: Run) -> None:
        if not run.saved:
            await run.node.repeated_as(f"{run.name} {run.due} row 1").call(add, "ada", 1)
            await run.save(1)
        raise ValueError("row 2 is wrong")

    [server] = await cluster.start(1, app, jobs)
    for _ in range(2):
        await jobs.start(server.node, "bill")
        await trio.sleep(5)
    assert await server.node.call(add, "ada", 0) == 2
