"""A durable key opens only when a call or a reminder needs it, with one take, and stays open for its idle time."""

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.ownership.activation import warm_up
from swimring.ownership.reminders import dispatcher, due_keys, unhandled_rows
from swimring.storage import Take
from tests.support.state.durable_chats import PlainStorage

KEYS = [f"k{number}" for number in range(12)]
DAY = 86_400.0


class Alarms:
    """A program with handlers for the reminders ``names``, each of which works for ``seconds``."""

    def __init__(self, *names, seconds=0, **options):
        self.app = Service("alarms")
        self.runs = []
        keys = self.app.own_keys(int, durable=True, **options)

        @self.app.on("plan", once=True, cancellable=True)
        async def plan(request: Request, name: str, at: float) -> None:
            await request.own.remind(name, after=at - trio.current_time())

        @self.app.on("add", once=False)
        async def add(request: Request, pause: float = 0.0) -> None:
            request.own.state += 1
            await trio.sleep(pause)

        @self.app.on("look", idempotent=True, shared=True)
        async def look(request: Request) -> int:
            return request.own.state

        async def ring(request: Request, reminder: Reminder) -> None:
            self.runs.append((request.key, reminder.late))
            await trio.sleep(seconds)

        for name in names:
            keys.on_reminder(name, once=False)(ring)
        self._plan, self.add, self.look = plan, add, look

    async def plan(self, member, keys, name, *, after):
        await member.node.call_many(self._plan, keys, name, trio.current_time() + after)

    def keys_run(self, *, within=DAY):
        return sorted(key for key, late in self.runs if late < within)


def takes_of(member):
    return member.node.ownership_statistics().storage.statements["take"].keys


def open_keys_of(member):
    return member.node.ownership_statistics().storage.open_keys


# ---------------------------------------------------------------------------------------- a reminder without a handler


async def remove_handler(cluster):
    """Return a node on which all `KEYS` are due for a reminder that it cannot run, and its program."""
    old, new = Alarms("removed", "kept"), Alarms("kept", idle=1)
    [first] = await cluster.start(1, old.app)
    await old.plan(first, KEYS, "removed", after=5)
    await first.drain()
    [second] = await cluster.start(1, new.app)
    await trio.sleep(25)
    return second, new


async def test_keys_whose_reminder_has_no_handler_close_and_open_again_only_after_a_pause(cluster, monkeypatch):
    monkeypatch.setattr(unhandled_rows, "PUT_OFF_FOR", 60)
    member, _ = await remove_handler(cluster)
    assert (open_keys_of(member), takes_of(member)) == (0, len(KEYS))
    await trio.sleep(60)
    assert (open_keys_of(member), takes_of(member)) == (0, 2 * len(KEYS))


async def test_the_warning_repeats_while_such_keys_stay_closed(cluster, monkeypatch, caplog):
    monkeypatch.setattr(dispatcher, "NO_HANDLER_PAUSE", 35)
    member, _ = await remove_handler(cluster)
    caplog.clear()
    await trio.sleep(30)
    [warning] = [record for record in caplog.records if getattr(record, "event", None) == "reminder.unknown"]
    assert "--drop removed" in warning.getMessage()
    assert takes_of(member) == len(KEYS)


async def test_keys_beyond_the_bound_open_at_each_scan(cluster, monkeypatch):
    monkeypatch.setattr(unhandled_rows, "MAX_KEYS", len(KEYS) - 1)
    member, _ = await remove_handler(cluster)
    before = takes_of(member)
    await trio.sleep(20)
    assert takes_of(member) - before == 2


@pytest.mark.parametrize("after", [2, 45])
async def test_the_other_reminders_of_such_keys_run_on_time(cluster, after):
    member, alarms = await remove_handler(cluster)
    await alarms.plan(member, KEYS, "kept", after=after)
    await trio.sleep(after + 1)
    assert alarms.keys_run(within=0.5) == sorted(KEYS)


async def test_such_keys_return_from_another_owner_with_their_new_reminders(cluster):
    _, alarms = await remove_handler(cluster)
    [visitor] = await cluster.start(1, alarms.app)
    await cluster.settled()
    await alarms.plan(visitor, KEYS, "kept", after=20)
    await trio.sleep(3)
    await visitor.drain()
    await trio.sleep(20)
    assert alarms.keys_run(within=0.5) == sorted(KEYS)


async def test_a_node_with_the_handler_runs_what_another_has_put_off(cluster):
    member, _ = await remove_handler(cluster)
    whole = Alarms("removed", "kept")
    await cluster.start(1, whole.app)
    await member.drain()
    await trio.sleep(3)
    assert whole.keys_run() == sorted(KEYS)


# -------------------------------------------------------------------------------------------- reminders for one moment


@pytest.mark.parametrize("slow_from", [0, 14.5], ids=["all statements are slow", "the scan was quicker"])
async def test_reminders_for_one_moment_open_few_keys_ahead_and_leave_no_slot_unused(cluster, monkeypatch, slow_from):
    monkeypatch.setattr(due_keys, "SPARE_OPENINGS", 2)
    alarms = Alarms("ring", seconds=1, idle=0.1, reminders_at_once=1)
    [member] = await cluster.start(1, alarms.app)
    due = trio.current_time() + 15
    await alarms.plan(member, KEYS, "ring", after=15)
    await trio.sleep(slow_from)
    with cluster.slow_storage(0.02, 0.02):
        await trio.sleep_until(due + 0.9)
        assert 2 <= open_keys_of(member) <= 8
        await trio.sleep(1.15 * len(KEYS))
    assert alarms.keys_run() == sorted(KEYS)


# ------------------------------------------------------------------------------------------------- a key without a row


@pytest.mark.parametrize("pause", [650, DAY])
async def test_an_unchanged_key_without_a_row_stays_for_its_idle_time_and_can_still_write(cluster, pause):
    loads = []

    async def load(key):
        loads.append(key)
        return 7

    alarms = Alarms(initial=load, idle=2 * pause)
    [member] = await cluster.start(1, alarms.app)
    await member.node.call(alarms.look, "k")
    await trio.sleep(pause)
    await member.node.call(alarms.add, "k")
    assert (await member.node.call(alarms.look, "k"), loads) == (8, ["k"])


async def test_a_changed_key_without_a_row_is_saved_before_an_outage_can_end_it(cluster):
    alarms = Alarms(idle=3_600)
    [member] = await cluster.start(1, alarms.app)
    with trio.move_on_after(1):
        await member.node.call(alarms.add, "k", 5.0)
    await trio.sleep(570)
    with cluster.storage_away():
        await trio.sleep(40)
    await trio.sleep(10)
    assert await member.node.call(alarms.look, "k") == 1


# ----------------------------------------------------------------------------------------------- moves, and cold reads


async def test_reminders_that_are_set_during_a_join_are_on_time_beside_many_idle_keys(cluster, monkeypatch):
    monkeypatch.setattr(warm_up, "MAX_IDLE", 10)
    alarms = Alarms("ring")
    [first] = await cluster.start(1, alarms.app)
    await first.node.call_many(alarms.look, range(100))
    keys = [f"order{number}" for number in range(80)]
    with cluster.latency(0.001, 0.001):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.start, 1, alarms.app)
            for key in keys:
                await alarms.plan(first, [key], "ring", after=0.3)
                await trio.sleep(0.025)
    await trio.sleep(1)
    assert alarms.keys_run(within=0.2) == sorted(keys)


async def test_the_read_of_a_closed_key_with_a_far_reminder_takes_its_row_once(cluster):
    alarms = Alarms("ring", idle=1)
    [member] = await cluster.start(1, alarms.app)
    await alarms.plan(member, ["k"], "ring", after=DAY)
    await trio.sleep(2)
    before = takes_of(member)
    await member.node.call(alarms.look, "k")
    assert takes_of(member) - before == 1


async def test_the_storage_of_a_program_gets_only_plain_takes(cluster):
    storage = PlainStorage(cluster.database.connect("n1"))
    seen = []

    async def note(takes, take=storage.take):
        seen.extend(takes)
        return await take(takes)

    storage.take = note
    alarms = Alarms("ring", idle=1)
    [member] = await cluster.start(1, alarms.app, storage=storage)
    await alarms.plan(member, ["k"], "ring", after=DAY)
    await trio.sleep(2)
    seen.clear()
    await member.node.call(alarms.look, "k")
    assert [(type(take), take.unless_due_later) for take in seen] == [(Take, True), (Take, False)]


async def test_reads_across_a_partition_leave_a_reminder_alone_that_runs_for_minutes(cluster):
    alarms = Alarms("ring", seconds=200)
    owner, other = await cluster.start(2, alarms.app)
    await cluster.settled()
    key = next(key for key in KEYS if owner.node.owns(key, alarms.app))
    await alarms.plan(owner, [key], "ring", after=1)
    with cluster.partition([owner], [other]):
        await trio.sleep(70)
        await other.node.call(alarms.look, key)
        await trio.sleep(35)
    assert alarms.keys_run() == [key]
