"""The side of swimring: one node that appends and consumes. The last release runs it too."""

import logging
import sys

from .rounds import BULK, meter, pace_clocks, serve_rounds

STAYS_FOR = 5.0
"""Seconds after which `remove_soon` lets finished records be removed, in place of five minutes."""
REMOVED_WITHIN = 2 * STAYS_FOR + 3


def remove_soon():
    """Let the removal of finished records fall into a round."""
    import swimring.ownership.ownership  # noqa: F401 - it imports the module, whose place differs between releases

    (retention,) = [module for name, module in sys.modules.items() if name.endswith(".retention")]
    retention.STAYS_FOR, retention._LEAST_PAUSE = STAYS_FOR, STAYS_FOR / 5


def make_service():
    """Return the service, and for each shape the handler that appends."""
    from pydantic import BaseModel

    from swimring import DueBatch, DueRecord, Request, Service

    class Line(BaseModel):
        article: str
        count: int

    class Order(BaseModel):
        began: float
        note: bytes
        lines: list[Line]

    app = Service("queues")
    keys = app.own_keys(int, durable=True, sends=True)
    jobs, counted, bulk = (keys.records(name, tuple[float, bytes], keep=0) for name in ("jobs", "counted", "bulk"))
    orders = keys.records("orders", Order, keep=0)

    @app.on("write", once=True)
    async def write(request: Request, began: float, body: bytes) -> None:
        keys.of(request).state += 1
        meter.arrive(began)

    @app.on("add_job", once=True)
    async def add_job(request: Request, began: float, body: bytes) -> None:
        jobs.of(request).append((began, body))

    @jobs.consume()
    async def do_job(request: Request, record: DueRecord[tuple[float, bytes]]) -> None:
        meter.arrive(record.value[0])

    @app.on("add_counted", once=True)
    async def add_counted(request: Request, began: float, body: bytes) -> None:
        counted.of(request).append((began, body))

    @counted.consume()
    async def do_counted(request: Request, record: DueRecord[tuple[float, bytes]]) -> None:
        meter.arrive(record.value[0])
        async with record.finish():
            keys.of(request).state += 1

    @app.on("add_bulk", once=True)
    async def add_bulk(request: Request, began: float, body: bytes) -> None:
        records = bulk.of(request)
        for _ in range(BULK):
            records.append((began, body))

    @bulk.consume(batch=True)
    async def do_bulk(request: Request, batch: DueBatch[tuple[float, bytes]]) -> None:
        times = [record.value[0] for record in batch]
        meter.arrive(times[0], len(times))

    @app.on("add_order", once=True)
    async def add_order(request: Request, began: float, body: bytes) -> None:
        lines = [Line(article="article", count=count) for count in range(5)]
        orders.of(request).append(Order(began=began, note=body, lines=lines))

    @orders.consume()
    async def do_order(request: Request, record: DueRecord[Order]) -> None:
        meter.arrive(record.value.began)

    return app, {"write": write, "job": add_job, "finish": add_counted, "batch": add_bulk, "model": add_order}


def main(storage, *options):
    is_counted = "--count" in options or "--profile" in options
    paced = pace_clocks() if is_counted else lambda wait: wait  # before Trio binds the clocks
    import trio
    from trio._core._io_epoll import EpollIOManager

    from benchmarks.chaos.fleet import free_addresses
    from swimring import open_node

    EpollIOManager.get_events = paced(EpollIOManager.get_events)
    if "--removal" in options:
        remove_soon()

    async def run():
        app, handlers = make_service()
        (address,) = free_addresses(1)
        async with open_node(app, listen=address, join=[address], expect=1, storage=storage) as node:

            def producer_of(handler):
                return lambda key, began, body: node.call(handler, key, began, body)

            if is_counted:
                meter.count_bytecodes(by_function="--profile" in options)
            await serve_rounds({shape: producer_of(handler) for shape, handler in handlers.items()})

    logging.disable(logging.WARNING)
    trio.run(run)


if __name__ == "__main__":
    main(*sys.argv[1:])
