"""Reminders of closed durable keys, which note how late they run."""

import trio

from swimring import Reminder, Request, Service


def make_alarms(*, takes=0.0, **options):
    """Return a service, its handler that sets a reminder, and by key the delay of the first attempt."""
    app = Service("alarms")
    alarms = app.own_keys(int, durable=True, idle=1, **options)
    delays = {}

    @app.on("plan", once=True)
    async def plan(request: Request, after: float) -> None:
        await alarms.of(request).remind("ring", after=after)

    @alarms.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        delays.setdefault(request.key, reminder.late)
        await trio.sleep(takes)

    return app, plan, delays
