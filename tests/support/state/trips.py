"""A service whose keys exist only after a handler has assigned their state."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

from swimring import Reminder, Request, Service
from tests.support.state.in_turn import in_turn


@dataclass
class Trip:
    rider: str = "nobody"


class Trips:
    def __init__(self, name="trips", kind=Trip, **options):
        app = self.app = Service(name)
        trips = self.keys = app.own_keys(kind, **{"auto_create": False, "replicas": 0} | options)
        self.notes = trips.records("notes", str) if options.get("durable") else None
        self.reminded = []

        @app.on("begin", once=True)
        async def begin(request: Request, rider: str | None) -> None:
            trips.of(request).state = None if rider is None else Trip(rider)
            if rider == "":
                raise ValueError("no rider")

        @app.on("rename", once=True)
        async def rename(request: Request) -> None:
            trips.of(request).state.rider = "bob"

        @app.on("ask", once=True)
        async def ask(request: Request) -> bool:
            return trips.of(request).exists

        @app.on("show", idempotent=True)
        @in_turn
        async def show(request: Request) -> Trip:
            return trips.of(request).state

        @app.on("peek", idempotent=True, shared=True)
        async def peek(request: Request) -> Trip:
            return trips.of(request).view

        @app.on("save", idempotent=True)
        async def save(request: Request) -> None:
            await trips.of(request).checkpoint()
            await trips.of(request).forget_reminder("pay")

        @app.on("watch", idempotent=True, shared=True)
        async def watch(request: Request) -> AsyncIterator[Trip | None]:
            async for trip in trips.of(request).changes():
                yield trip

        @app.on("end", once=True)
        async def end(request: Request) -> None:
            await trips.of(request).delete()

        @trips.on_reminder("pay", once=False)
        async def pay(request: Request, reminder: Reminder) -> None:
            self.reminded.append(trips.of(request).exists)

        vars(self).update({one.cmd: one for one in app.endpoints})


app = Trips(durable=True, find_by=["rider"]).app
