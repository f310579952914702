"""The advice on Sentry in reminders, followed on an ordinary day. The SDK's integrations are off."""

from functools import partial

import pytest
import trio

from swimring import HandlerFailed, Reminder, Request
from tests.support.simulation.ordinary_day import USERS, Day
from tests.support.suite.installed_libraries import needs
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("seed"), needs("sentry_sdk")]


@pytest.fixture
def reporting_shop(monkeypatch):
    """The program of "Debugging". Its ``events`` are the error and the user of each report, and go nowhere else."""
    import sentry_sdk

    class Collector(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            if (event := envelope.get_event()) and "exception" in event:
                shop.events.add((event["exception"]["values"][-1]["value"], event.get("user", {}).get("id")))

    off = {"default_integrations": False, "data_collection": {"frame_context_lines": 0}}
    monkeypatch.setattr(sentry_sdk, "init", partial(sentry_sdk.init, dsn="", release="1", transport=Collector(), **off))
    shop = program_of("howto/debug.md", "# shop.py", events=set())
    yield shop
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


async def test_the_user_in_the_scope_of_a_reminder_stays_out_of_other_events(cluster, reporting_shop):
    app, sentry, failed = reporting_shop.app, reporting_shop.sentry_sdk, set()
    keys = app.own_keys(int, durable=True)

    @app.on("order", once=True)
    async def order(request: Request, *, fails: bool) -> None:
        if fails:
            raise RuntimeError("of a call")
        await keys.of(request).remind("mail", after=0)

    @keys.on_reminder("mail", once=False)
    async def mail(request: Request, reminder: Reminder) -> None:
        with sentry.isolation_scope():
            sentry.set_user({"id": request.key_text})
            await trio.sleep(0.05)
            if request.key_text not in failed:
                failed.add(request.key_text)
                sentry.capture_exception(RuntimeError(request.key_text))
                raise RuntimeError("from the log")

    day = await Day.begin(cluster, app, is_full=True)
    await day.run(lambda visit: day.node.call(order, visit.user, fails=visit.number % 5 == 0), may_raise=HandlerFailed)
    assert reporting_shop.events == {("of a call", None), ("from the log", None), *((user, user) for user in USERS)}
