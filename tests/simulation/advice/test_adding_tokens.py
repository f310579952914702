"""The roll in which the callers of a running cluster begin to send tokens."""

from collections import Counter
from dataclasses import replace

import pytest
import trio

from swimring import Reminder, Request, Service
from tests.support.simulation.ordinary_day import USERS, Day

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


def shop(reminder_name, tokens):
    """Build a shop whose outbox sets ``reminder_name``. ``tokens`` has the token that each reminder sends."""
    app = Service("shop")
    baskets = app.own_keys(list[str], durable=True)

    @app.on("share", once=True)
    async def share(request: Request, friend: str, item: str) -> None:
        await baskets.of(request).remind(reminder_name, after=0, data=(friend, item))

    @app.on("put", once=True)
    async def put(request: Request, item: str, *, token: str = "") -> None:
        baskets.of(request).state.append(item)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        return baskets.of(request).state

    async def send(request: Request, reminder: Reminder[tuple[str, str]]) -> None:
        await request.node.call(put, *reminder.data, **tokens[reminder.name])
        await trio.sleep(2)  # so that the key moves between the call and the end

    for name in tokens:
        baskets.on_reminder(name, shared=True)(send)
    return app, share, read


@pytest.mark.parametrize(("reminder_name", "is_refused"), [("send", True), ("send anew", False)])
async def test_a_call_that_gains_a_token_is_refused_unless_it_is_from_a_new_reminder(
    cluster, caplog, reminder_name, is_refused
):
    old, share, read = shop("send", {"send": {}})
    new, _, _ = shop(reminder_name, {"send": {}, reminder_name: {"token": "t1"}})
    day = await Day.begin(cluster, old)
    for server in day.servers:
        server.setup = replace(server.setup, services=(new,))
    await day.run(lambda visit: day.node.call(share, visit.user, visit.friend, visit.id), evening=60)
    items = Counter([item for user in USERS for item in await day.node.call(read, user)])
    assert max(items.values()) == 1
    assert any(getattr(record, "event", "") == "once.diverged" for record in caplog.records) == is_refused
    if not is_refused:
        day.assert_each_counts_once(items.keys())
