"""Each replay and each attempt gets the same values from the same bytes, or the cause is named."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest
import trio

from swimring import Reminder, Request, Serializer, Service
from swimring.recipes import Step, WorkflowRun, Workflows
from tests.support.recipes.workflow_shop import start, wait_stuck


class Backwards(set):
    """A set as another process writes it: not in the order that this one gives its members."""

    def __iter__(self):
        return iter([*super().__iter__()][::-1])


SEATS = Backwards(f"seat {number}" for number in range(20))


@pytest.mark.parametrize("source", ["result", "argument", "signal"])
async def test_a_workflow_loops_over_a_set_in_its_stored_order(cluster, source, monkeypatch):
    flows, stored = Workflows("flows"), []
    chosen = flows.signal("chosen", set[str])

    async def choose(step: Step) -> set[str]:
        return SEATS

    @flows.workflow("book")
    async def book(run: WorkflowRun, seats: set[str]) -> list[str]:
        if source != "argument":
            seats = await (run.step(choose) if source == "result" else run.wait(chosen))
        return list(seats)

    def dump_backwards(self, value, dump=Serializer.dump):
        if isinstance(value, set) and value:  # whatever order it has got on its way here
            value = Backwards(value)
            stored.append(list(value))
        return dump(self, value)

    monkeypatch.setattr(Serializer, "dump", dump_backwards)
    (one,) = await start(cluster, 1, flows)
    await book.start(one.node, "b1", SEATS if source == "argument" else set())
    if source == "signal":
        await chosen.send(one.node, "b1", SEATS)
    assert await book.result(one.node, "b1") == stored[0]


@dataclass
class Before:
    cents: int


@dataclass
class Payment(Before):
    id: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("source", ["argument", "result", "code"])
@pytest.mark.loses_data_on_purpose
async def test_a_run_that_is_stuck_on_a_drawn_field_names_it(cluster, source):
    def program(kind):
        flows = Workflows("flows")

        async def quote(step: Step) -> kind:
            return kind(100)

        async def pay(step: Step, payment: kind) -> None: ...

        async def from_argument(run: WorkflowRun, payment: kind) -> None:
            await run.step(pay, payment)
            await run.sleep(30)

        async def from_elsewhere(run: WorkflowRun) -> None:
            await from_argument(run, await run.step(quote) if source == "result" else kind(100))

        return flows, flows.workflow("buy")(from_argument if source == "argument" else from_elsewhere)

    flows, buy = program(Before)
    (old,) = await start(cluster, 1, flows)
    await buy.start(old.node, "b1", *[Before(100)] * (source == "argument"))
    await trio.sleep(5)
    await old.drain()
    flows, _ = program(Payment)
    (new,) = await start(cluster, 1, flows)
    assert "A stored value lacks Payment.id, whose factory" in await wait_stuck(flows, new.node, "b1")


async def test_all_attempts_of_a_reminder_get_the_value_that_was_drawn_for_the_first(cluster):
    seen = []

    def program(kind):
        shop = Service("shop")
        carts = shop.own_keys(int, durable=True)

        @shop.on("place", once=True)
        async def place(request: Request) -> None:
            await carts.of(request).remind("pay", after=30, data=kind(100))

        @carts.on_reminder("pay", once=False)
        async def pay(request: Request, reminder: Reminder[kind]) -> None:
            seen.append(reminder.data)
            await trio.sleep_forever()

        return shop, place

    shop, place = program(Before)
    (old,) = await start(cluster, 1, shop)
    await old.node.call(place, "cart")
    await old.drain()
    (new,) = await start(cluster, 1, program(Payment)[0])
    await trio.sleep(60)
    new.crash()
    await new.restart()
    await trio.sleep(90)
    first, second = seen
    assert first.id == second.id
