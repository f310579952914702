"""A reminder whose attempts end with their nodes is parked, stays visible, and comes back three times."""

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from tests.support.access.access_teams import logged
from tests.support.simulation.supervisor import supervise


class Jobs:
    """Keys with a reminder that does what ``work`` does, and a harmless one."""

    def __init__(self, work, **options):
        app = self.app = Service("jobs")
        keys = app.own_keys(int, idle=1, **{"replicas": 0} | options)
        self.begun, self.done, self.delays = [], [], []

        @app.on("plan", once=True)
        async def plan(request: Request, name: str = "job", after: float = 1) -> None:
            await keys.of(request).remind(name, after=after)

        @app.on("count", once=True)
        async def count(request: Request) -> None:
            keys.of(request).state += 1

        @keys.on_reminder("job", once=False)
        async def job(request: Request, reminder: Reminder) -> None:
            self.begun.append(trio.current_time())
            await work(request, reminder)
            self.done.append(request.key)

        @keys.on_reminder("tick", once=False)
        async def tick(request: Request, reminder: Reminder) -> None:
            self.delays.append(reminder.late)

        self.plan, self.count = plan, count

    @property
    def pauses(self):
        return [later - earlier for earlier, later in pairwise(self.begun)]


def taking(seconds):
    async def work(_request, _reminder):
        await trio.sleep(seconds)

    return work


def parked(cluster):
    return max(one.node.ownership_statistics().parked_reminders for one in cluster.running)


async def crash_loop(cluster):
    for _ in range(3):
        await trio.sleep(3)
        await cluster.power_cut()


@pytest.mark.parametrize("options", [{"durable": True}, {"replicas": 1}], ids=["durable", "in memory"])
async def test_a_deadly_reminder_comes_back_three_times_and_is_then_counted_by_every_owner(cluster, caplog, options):
    async with supervise(cluster) as processes:

        async def work(request, _reminder):
            await trio.sleep(10)  # for the copies of a key in memory
            await processes.end(request.node)

        jobs = Jobs(work, forget_after=600, **options)
        await cluster.start(2, jobs.app)
        await cluster.settled()
        await cluster.nodes[0].node.call(jobs.plan, "k")
        await trio.sleep(3 * 86_400)
    assert processes.deaths == 6
    for pause, longest in zip(jobs.pauses[-3:], (300, 1200, 4800), strict=True):
        assert longest / 2 < pause < longest + 60
    assert "does not come back" in logged(caplog, "reminder.parked")[-1]
    for one in cluster.nodes:
        await one.drain()
        await trio.sleep(15)
        assert parked(cluster) == 1
        await one.restart()
        await cluster.settled()


async def test_the_gauge_counts_a_parked_reminder_without_a_gap_after_a_restart(cluster):
    jobs = Jobs(taking(20), durable=True)
    [one] = await cluster.start(1, jobs.app)
    await one.node.call(jobs.plan, "k")
    await crash_loop(cluster)
    await trio.sleep(3)
    await cluster.power_cut()
    for _ in range(10):
        await trio.sleep(3)
        assert parked(cluster) == 1
    await trio.sleep(330)
    assert (jobs.done, parked(cluster)) == (["k"], 0)


@pytest.mark.parametrize("wakes_after", [None, 20], ids=["until it is killed", "for 20 s"])
async def test_the_reminder_of_a_busy_key_that_stalls_its_process_is_parked(cluster, wakes_after):
    async with supervise(cluster) as processes:
        jobs = Jobs(lambda request, _: processes.stall(request.node, wakes_after=wakes_after), durable=True)
        await cluster.start(3, jobs.app)
        [caller] = await cluster.start(1, Service("web"))
        await cluster.settled()
        await caller.node.call(jobs.plan, "k")
        for _ in range(65):
            with trio.move_on_after(3):
                with suppress(CallError):
                    await caller.node.call(jobs.count, "k")
                await trio.sleep_forever()
    assert (len(jobs.begun), parked(cluster)) == (3, 1)


@pytest.mark.parametrize(("takes", "gap"), [(45, 30), (20, 20)])
async def test_parked_reminders_come_back_one_at_a_time_and_hold_up_no_other(cluster, takes, gap):
    jobs = Jobs(taking(takes), durable=True, reminders_at_once=20)
    [one] = await cluster.start(1, jobs.app)
    for key in map(str, range(20)):
        await one.node.call(jobs.plan, key)
        await one.node.call(jobs.plan, key, "tick", 330)
    await crash_loop(cluster)
    await trio.sleep(4000)
    assert (len(jobs.begun), len(jobs.done), len(jobs.delays)) == (80, 20, 20)
    assert min(jobs.pauses[-19:]) > gap - 0.1
    assert max(jobs.pauses[-10:]) < gap + 0.1
    assert sum(delay > 1 for delay in jobs.delays) <= 2  # only in the keys whose job was running


@pytest.mark.parametrize("ending", ["move", "error"])
async def test_a_reminder_that_has_come_back_runs_again_soon_after_a_move_or_an_error(cluster, ending):
    is_back = trio.Event()

    async def work(_request, reminder):
        if reminder.attempt == 4:
            is_back.set()
            if ending == "error":
                raise OSError
        if reminder.attempt <= 4:
            await trio.sleep_forever()

    jobs = Jobs(work, durable=True)
    [one] = await cluster.start(1, jobs.app)
    await one.node.call(jobs.plan, "k")
    await crash_loop(cluster)
    await is_back.wait()
    if ending == "move":
        await cluster.start(1, jobs.app)
        await one.drain()
    await trio.sleep(15)
    assert (jobs.done, parked(cluster)) == (["k"], 0)
