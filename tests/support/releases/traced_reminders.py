"""Reminders that are set in a trace, in memory and in a database. They fail on every node, so they stay."""

from swimring import Reminder, Request, Service
from swimring.tracing import Trace, use_trace


def declare(name, **options):
    service = Service(name)
    keys = service.own_keys(int, **{"replicas": 0} | options)

    @service.on("post", once=True)
    async def post(request: Request) -> None:
        with use_trace(Trace(trace_id="a" * 32, span_id="b" * 16)):
            await keys.of(request).remind("send", after=0, data=f"{name}/{request.key}")

    @keys.on_reminder("send")
    async def send(request: Request, reminder: Reminder[str]) -> None:
        print(f"<{reminder.call_id}> sends {reminder.data}.", flush=True)  # noqa: T201 - for the test
        raise ConnectionError

    return service


app = [declare("disk", durable=True), declare("memory", replicas=1)]
