"""The named cases in the opening of `swimring.ownership.reminders`. Two more have files of their own."""

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.ownership.reminders.dispatcher import BEGIN_WITHIN, NO_HANDLER_PAUSE
from swimring.state import MAX_LOST
from tests.support.simulation.quick_profile import QUICK


class Alarms:
    """Keys whose reminder "ring" awaits ``work``. `begun` has the `Reminder` of each attempt, and `times` its time."""

    def __init__(self, work=None, *, name="alarms", **options):
        self.app = Service(name)
        self.keys = self.app.own_keys(int, **{"replicas": 0} | options)
        self.begun, self.times, self.ended = [], [], []

        @self.app.on("plan", once=True, cancellable=True)
        async def plan(request: Request, after: float = 1, name: str = "ring", ids: list[str] | None = None) -> None:
            for reminder_id in ids or [None]:
                await request.own.remind(name, id=reminder_id, after=after)

        @self.app.on("hold")
        async def hold(request: Request, seconds: float, forgets: bool = False) -> None:
            await trio.sleep(seconds)
            if forgets:
                await request.own.forget_reminder("ring")

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> tuple[int, int]:
            return request.own.state, request.own.checkpoints

        @self.keys.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            self.begun.append(reminder)
            self.times.append(trio.current_time())
            if work is not None:
                await work(request, reminder)
            request.own.state += 1
            self.ended.append(request.key)

        self.plan, self.hold, self.read = plan, hold, read

    async def start(self, cluster, *others):
        [self.one] = await cluster.start(1, self.app, *others, profile=QUICK, points=8)
        return self.one.node

    @property
    def attempts(self):
        return [reminder.attempt for reminder in self.begun]


def taking(seconds):
    async def work(_request, _reminder):
        await trio.sleep(seconds)

    return work


def stored(node):
    """Return how many keys have reminders, and how many reminders are parked."""
    statistics = node.ownership_statistics()
    return statistics.reminded_keys, statistics.parked_reminders


async def test_lost_attempt(cluster):
    alarms = Alarms(taking(5), durable=True)
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k")
    await trio.sleep(2)
    alarms.one.crash()
    node = await alarms.one.restart()
    await trio.sleep(7)
    assert alarms.attempts == [1, 2]
    assert alarms.begun[0].call_id == alarms.begun[1].call_id
    assert (await node.call(alarms.read, "k"))[0] == 1


async def test_poison_reminder(cluster):
    alarms = Alarms(taking(100), durable=True)
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 0)
    for _ in range(MAX_LOST):
        await trio.sleep(1)
        assert stored(node) == (1, 0)
        alarms.one.crash()
        node = await alarms.one.restart()
    await trio.sleep(2)
    assert (alarms.attempts, stored(node)) == ([1, 2, 3], (1, 1))


async def test_moved_attempt(cluster):
    alarms = Alarms(taking(100), durable=True)
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 0)
    for _ in range(MAX_LOST):
        await trio.sleep(1)
        await alarms.one.drain()
        node = await alarms.one.restart()
    await trio.sleep(2)
    assert (alarms.attempts, stored(node)) == ([1, 2, 3, 4], (1, 0))


async def test_failed_attempt(cluster):
    async def fail_three_times(_request, reminder):
        if reminder.attempt <= 3:
            raise RuntimeError("the bank is down")

    alarms = Alarms(fail_three_times)
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 0)
    await trio.sleep(10)
    assert [time - alarms.times[0] for time in alarms.times] == pytest.approx([0, 1, 3, 7], abs=0.05)
    assert [reminder.late for reminder in alarms.begun] == pytest.approx([0] * 4, abs=0.05)
    assert len({reminder.call_id for reminder in alarms.begun}) == 1
    assert stored(node) == (0, 0)


async def test_set_anew(cluster):
    async def repeat(request, _reminder):
        if request.own.state < 2:
            await request.own.remind("ring", after=1)

    alarms = Alarms(repeat, durable=True)
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 0)
    await trio.sleep(5)
    assert alarms.attempts == [1, 1, 1]
    assert len({reminder.call_id for reminder in alarms.begun}) == 3
    alarms.one.crash()  # the change behind `remind` is stored, too
    assert (await (await alarms.one.restart()).call(alarms.read, "k"))[0] == 3


async def test_removed_reminder(cluster):
    alarms = Alarms()
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 1)
    await node.call(alarms.hold, "k", 2, forgets=True)  # the call of the reminder waits behind this one
    await trio.sleep(6)
    assert (alarms.attempts, stored(node)) == ([], (0, 0))


async def test_outbox(cluster):
    alarms = Alarms(taking(0.3))
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 0, ids=list("abcdef"))
    await trio.sleep(0.1)
    sent, _ = await node.call(alarms.read, "k")
    assert sent == 4  # the read has waited for one turn, which began no message after its first second
    await trio.sleep(1)
    assert [reminder.id for reminder in alarms.begun] == list("abcdef")


async def test_missing_handler(cluster, caplog):
    alarms = Alarms()
    node = await alarms.start(cluster)
    for key in "ab":
        await node.call(alarms.plan, key, 0, "removed")
    await node.call(alarms.plan, "a", 2)
    await trio.sleep(3)
    assert [reminder.late for reminder in alarms.begun] == pytest.approx([0], abs=0.05)
    assert stored(node) == (2, 0)
    assert caplog.text.count("--drop removed") == 1
    assert NO_HANDLER_PAUSE > 3 > node.ownership_statistics().reminder_delay == 0


async def test_slow_neighbour(cluster):
    slow, quick = Alarms(taking(5), name="slow", reminders_at_once=2), Alarms(name="quick", reminders_at_once=2)
    node = await slow.start(cluster, quick.app)
    for key in "abc":
        await node.call(slow.plan, key, 0)
    await node.call(quick.plan, "a", 1)
    await trio.sleep(2)
    assert (len(slow.begun), quick.ended) == (2, ["a"])
    assert node.ownership_statistics().reminder_delay == pytest.approx(2, abs=0.1)
    await trio.sleep(9)
    assert sorted(slow.ended) == list("abc")


@pytest.mark.parametrize("after", [3, 45], ids=["before the next scan", "found by a scan"])
async def test_closed_key(cluster, after):
    alarms = Alarms(durable=True, idle=1)
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", after)
    await trio.sleep(after - 0.5)
    assert node.ownership_statistics().scopes == 0
    await trio.sleep(1)
    assert [reminder.late for reminder in alarms.begun] == pytest.approx([0], abs=0.1)


async def test_reserved_row(cluster):
    alarms = Alarms(taking(14), durable=True)
    nodes = await cluster.start(2, alarms.app, profile=QUICK, points=8, gradual=False)
    await cluster.settled()
    owner = cluster.owner_of("k", service="alarms")
    [other] = [one for one in nodes if one is not owner]
    await owner.node.call(alarms.plan, "k", 0)
    await trio.sleep(0.5)
    with cluster.partition(owner, other):
        await other.node.wait_ring("alarms", nodes=1)
        assert (await other.node.call(alarms.read, "k"))[0] == 0
        assert not alarms.ended
        await trio.sleep(14)
    assert (alarms.attempts, alarms.ended) == ([1], ["k"])


async def test_a_handler_may_take_longer_than_its_call_may_wait_for_the_key(cluster):
    alarms = Alarms(taking(BEGIN_WITHIN + 5))
    node = await alarms.start(cluster)
    await node.call(alarms.plan, "k", 0)
    await trio.sleep(BEGIN_WITHIN + 6)
    assert (alarms.attempts, alarms.ended) == ([1], ["k"])


async def test_a_reminder_whose_key_another_call_deletes_ends_without_a_failure(cluster, caplog):
    async def write_late(request, _reminder):
        request.own.changes()
        await trio.sleep(1)
        async with request.own.turn():
            await request.own.checkpoint()

    alarms = Alarms(write_late, one_at_a_time=False)

    @alarms.app.on("delete")
    async def delete(request: Request) -> None:
        await request.own.delete()

    node = await alarms.start(cluster)
    caplog.set_level("DEBUG", "swimring.ownership")
    await node.call(alarms.plan, "k", 0)
    await trio.sleep(0.5)
    await node.call(delete, "k")
    await trio.sleep(3)
    assert (alarms.attempts, alarms.ended, stored(node)) == ([1], [], (0, 0))
    assert "did not run to its end" not in caplog.text
