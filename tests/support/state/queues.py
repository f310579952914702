"""A service with one queue, whose consumer and whose writes a test chooses."""

from swimring import Request, Service


class Queue:
    def __init__(self, work=None, *, kind=int, keep=None, name="jobs", budget=None, **options):
        """``work`` takes this object, the request and the record or batch. Without it, there is no consumer."""
        app = self.app = Service("queue")
        self.keys = app.own_keys(list[int], durable=True, sends=True, budget=budget)
        self.jobs = self.keys.records(name, kind, keep=keep)
        self.seen = []
        """The id and the attempt of each record that the consumer has got."""
        self._steps = []

        @app.on("add", once=True)
        async def add(request: Request, values: list[kind]) -> None:
            for value in values:
                self.jobs.of(request).append(value)

        @app.on("count", once=True)
        async def count(request: Request, numbers: list[int]) -> None:
            self.keys.of(request).state.extend(numbers)

        @app.on("step", once=True, cancellable=False)
        async def step(request: Request, number: int) -> None:
            await self._steps[number](self.keys.of(request), self.jobs.of(request))

        @app.on("state", idempotent=True, shared=True)
        async def state(request: Request) -> list[int]:
            return self.keys.of(request).view

        @app.on("ids", idempotent=True, shared=True)
        async def ids(request: Request, limit: int = 1000) -> list[int | str]:
            return [record.id for record in await self.jobs.of(request).page(limit=limit)]

        @app.on("waiting", idempotent=True, shared=True)
        async def waiting(request: Request) -> int:
            return self.jobs.of(request).waiting

        @app.on("last_id", idempotent=True, shared=True)
        async def last_id(request: Request) -> int:
            return self.jobs.of(request).last_id

        async def consume(request, due):
            self.seen += [(record.id, record.attempt) for record in (due if options.get("batch") else [due])]
            await work(self, request, due)

        if work is not None:
            self.jobs.consume(**options)(consume)
        self.add, self.count, self.state, self.ids, self.waiting = add, count, state, ids, waiting
        self.last_id, self._step = last_id, step

    async def run(self, node, change, key="k"):
        """Run ``change(own, records)`` in a transaction of the key. It may return an awaitable."""

        async def step(own, records):
            if hasattr(result := change(own, records), "__await__"):
                await result

        self._steps.append(step)
        await node.call(self._step, key, len(self._steps) - 1)

    async def start(self, cluster, count=1, **settings):
        """Start nodes, and return one that does not own the key "k" if there are several."""
        machines = await cluster.start(count, self.app, **settings)
        await cluster.settled()
        return next((each for each in machines if each is not cluster.owner_of("k")), machines[0]).node

    async def deploy(self, cluster, **settings):
        """Replace the running nodes by one with this program, and return that."""
        old = list(cluster.awake)
        (new,) = await cluster.start(1, self.app, **settings)
        for machine in old:
            await machine.drain()
        await cluster.settled()
        return new.node


async def do_nothing(queue, request, due):
    pass


async def note_in_finish(queue, request, record):
    async with record.finish():
        request.own.state.append(record.value)


def stored_ids(cluster):
    """Return how many rows of records the simulated database has, without receipts and heads."""
    return sum(place.startswith(b"jobs\0") for life in cluster.database.tables.records.values() for place in life)
