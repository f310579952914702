"""What the plain tests of `call_bugs` and `sound_programs` share."""

from swimring import Request, Service


class Tally(Service):
    """A durable number for each key, with the handlers `change` and `value`."""

    def __init__(self, name):
        super().__init__(name)
        self.numbers = self.own_keys(int, durable=True)

        @self.on("change", once=True)
        async def change(request: Request, by: int) -> int:
            own = self.numbers.of(request)
            own.state += by
            return own.state

        @self.on("value", idempotent=True)
        async def value(request: Request) -> int:
            return self.numbers.of(request).state

        self.change = change
        self.value = value


class Bookings(Service):
    """The guests of each place. A cancellation also holds against a booking that arrives after it."""

    def __init__(self, name):
        super().__init__(name)
        places = self.own_keys(dict[str, bool], durable=True)

        @self.on("book", idempotent=True)
        async def book(request: Request, guest: str) -> bool:
            return places.of(request).state.setdefault(guest, request.key != "closed")

        @self.on("cancel", idempotent=True)
        async def cancel(request: Request, guest: str) -> None:
            places.of(request).state[guest] = False

        @self.on("guests", idempotent=True)
        async def guests(request: Request) -> int:
            return sum(places.of(request).state.values())

        self.book = book
        self.cancel = cancel
        self.guests = guests


async def serve(cluster, *services, nodes=1):
    """Start the services, and return a node to call them with."""
    first, *_ = await cluster.start(nodes, *services)
    await cluster.settled()
    return first.node
