"""A reminder keeps its ``call_id`` through a restore, and no two pieces of work share one."""

import json
from collections import defaultdict
from datetime import UTC, datetime, timedelta

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.admin.inspection.state_file import StateLine, read_line, to_document, toggle_token_masks
from swimring.codec import encode
from swimring.state import StoredReminder, read_reminders
from tests.support.simulation.quick_profile import QUICK

ROUNDS = 3


async def ids_around_a_restore(cluster, next_round):
    """Run three rounds for two keys, restore a backup from before the first, and run them again.

    Return the two ids of each key and round. ``next_round`` gets the planned moment, and returns arguments of `remind`.
    """
    app, ids = Service("accounts"), defaultdict(list)
    accounts = app.own_keys(int, durable=True)

    @app.on("subscribe", once=True, cancellable=True)
    async def subscribe(request: Request) -> None:
        await request.own.remind("charge", at=first)

    @accounts.on_reminder("charge", once=True)
    async def charge(request: Request, reminder: Reminder) -> None:
        ids[request.key, request.own.state].append(reminder.call_id)
        request.own.state += 1
        if request.own.state < ROUNDS:
            await request.own.remind("charge", **next_round(first + timedelta(seconds=request.own.state)))

    [one] = await cluster.start(1, app, profile=QUICK)
    first = datetime.fromtimestamp(one.node.host.wall_ms() // 1000 + 2, UTC)
    for key in "ab":
        await one.node.call(subscribe, key)
    execute = cluster.database._connection.execute
    execute("CREATE TABLE backup AS SELECT * FROM swimring_states")
    await trio.sleep(ROUNDS + 2)
    await one.drain()
    execute("DELETE FROM swimring_states")
    execute("INSERT INTO swimring_states SELECT * FROM backup")
    await one.restart()
    await trio.sleep(ROUNDS + 1)
    assert [len(both) for both in ids.values()] == [2] * 2 * ROUNDS
    return ids


async def test_restored_reminder(cluster):
    ids = await ids_around_a_restore(cluster, lambda moment: {"at": moment})
    assert all(before == after for before, after in ids.values())
    assert len({before for before, _ in ids.values()}) == 2 * ROUNDS


@pytest.mark.parametrize("differs_in", ["time", "data"])
async def test_a_later_round_that_differs_after_the_restore_is_new_work(cluster, differs_in):
    numbers = iter(range(100))

    def next_round(moment):
        return {"after": 1} if differs_in == "time" else {"at": moment, "data": next(numbers)}

    ids = await ids_around_a_restore(cluster, next_round)
    assert {round_ for (_, round_), (before, after) in ids.items() if before == after} == {0}


def imported_token(reminder, *, service, key):
    """Export ``reminder`` from the key "template" of "tenants", and import the line elsewhere."""
    entry = StateLine(key=b"template", state=encode(0), reminders=[reminder.to_wire(now=0.0)])
    document = to_document(toggle_token_masks(entry, "tenants"))
    line = toggle_token_masks(read_line(json.dumps({**document, "key": key})), service)
    [imported] = read_reminders(line.reminders, now=0.0)
    return imported.token


def test_an_import_keeps_the_token_of_a_waiting_reminder_only_under_its_own_key():
    waiting = StoredReminder(name="bill", token=b"12345678", due=5.0)
    places = [("tenants", "template"), ("tenants", "a"), ("tenants", "b"), ("others", "template")]
    tokens = [imported_token(waiting, service=service, key=key) for service, key in places]
    assert (tokens[0], len(set(tokens))) == (waiting.token, len(places))


@pytest.mark.parametrize(("token", "attempt"), [(b"12345678", 1), (b"", 0)], ids=["begun", "set by 0.9"])
def test_other_tokens_stay_as_they_are(token, attempt):
    reminder = StoredReminder(name="bill", token=token, attempt=attempt, due=5.0)
    assert imported_token(reminder, service="tenants", key="a") == token


async def test_reminders_that_one_attempt_sets_for_the_same_moment_have_different_ids(cluster):
    app, ids = Service("accounts"), []
    accounts = app.own_keys(int, replicas=0)
    moment = datetime(2020, 1, 1, tzinfo=UTC)

    @app.on("subscribe", once=True, cancellable=True)
    async def subscribe(request: Request) -> None:
        await request.own.remind("charge", after=0)

    @accounts.on_reminder("charge", once=False)
    async def charge(request: Request, reminder: Reminder) -> None:
        ids.append(reminder.call_id)
        for seat in () if reminder.id else (1, 2):
            await request.own.remind("charge", id=seat, at=moment)

    [one] = await cluster.start(1, app, profile=QUICK)
    await one.node.call(subscribe, "a")
    await trio.sleep(1)
    assert len(set(ids)) == len(ids) == 3
