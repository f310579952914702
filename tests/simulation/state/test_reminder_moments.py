"""A reminder with ``at=`` does not run before its moment on a node whose clock is a little behind."""

import json
from datetime import UTC, datetime, timedelta

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.admin.inspection.state_file import StateLine, read_line, to_document
from swimring.service import builtin_api


class Alarms:
    def __init__(self, **options):
        self.app = app = Service("alarms")
        alarms = app.own_keys(int, **{"replicas": 0} | options)
        self.rung = []
        """The name and id of each reminder that has run, and the time by the clock of its node."""

        @app.on("set", once=True)
        async def set_alarm(request: Request, name: str, at: datetime, tag: str | None = None) -> None:
            await alarms.of(request).remind(name, at=at, id=tag)

        async def ring(request: Request, reminder: Reminder) -> None:
            self.rung.append((reminder.name + reminder.id, datetime.now(UTC)))

        for name in ("close", "announce"):
            alarms.on_reminder(name, once=True)(ring)
        self.set = set_alarm


def in_seconds(seconds):
    return datetime.now(UTC) + timedelta(seconds=seconds)


@pytest.mark.parametrize("options", [{"durable": True}, {"replicas": 1}], ids=["durable", "memory"])
async def test_after_a_move_to_a_slow_clock_it_waits_for_its_moment(cluster, options):
    alarms = Alarms(**options)
    [old] = await cluster.start(1, alarms.app)
    await old.node.call(alarms.set, "key", "close", moment := in_seconds(100))
    await cluster.start(1, alarms.app, skew=-0.3)
    await cluster.settled()
    await old.drain()
    await trio.sleep(120)
    [(_, rung_at)] = alarms.rung
    assert moment <= rung_at < moment + timedelta(seconds=0.1)


async def test_waiting_reminders_keep_their_order_and_each_message_of_an_outbox_waits(cluster):
    alarms = Alarms(durable=True)
    nodes = await cluster.start(1, alarms.app)
    first = in_seconds(60)
    moments = {"close1": first, "close2": first + timedelta(seconds=0.1), "announce3": first + timedelta(seconds=0.2)}
    for name, moment in moments.items():
        await nodes[0].node.call(alarms.set, "key", name[:-1], moment, name[-1])
    with cluster.clock_skew(-0.5, nodes):
        await trio.sleep(70)
    assert [name for name, _ in alarms.rung] == list(moments)
    assert all(rung_at >= moments[name] for name, rung_at in alarms.rung)


async def test_it_does_not_wait_for_a_clock_that_is_wrong(cluster):
    alarms = Alarms(durable=True)
    nodes = await cluster.start(1, alarms.app)
    await nodes[0].node.call(alarms.set, "key", "close", in_seconds(5))
    with cluster.clock_skew(-20, nodes):
        await trio.sleep(5.1)
        assert len(alarms.rung) == 1


async def test_the_moment_survives_an_export_from_a_slow_clock_and_a_move_after_the_import(cluster):
    alarms = Alarms(durable=True)
    nodes = await cluster.start(1, alarms.app)
    node = nodes[0].node
    await node.call(alarms.set, "key", "close", moment := in_seconds(100.000_4))
    with cluster.clock_skew(-0.3, nodes):
        state, reminders, *_ = await node.call(builtin_api.read_key, None, "alarms", b"key")
    document = to_document(StateLine(key=b"key", state=state, reminders=reminders))
    assert document["reminders"][0].keys() == {"name", "due", "token"}  # release 0.14 refuses further members
    line = read_line(json.dumps(document))
    await node.call(
        builtin_api.write_state, None, "alarms", b"key", state=line.state, reminders=line.reminders, replace=True
    )
    with cluster.clock_skew(-0.2, nodes):
        await trio.sleep(120)
    [(_, rung_at)] = alarms.rung
    assert moment <= rung_at < moment + timedelta(seconds=0.1)
