"""The side of pgqueuer, the quickest library that we have found. It keeps no order, and knows no repeated append."""

import asyncio
import struct
import sys

import asyncpg
from pgqueuer import AsyncpgDriver, AsyncpgPoolDriver, Queries, QueueManager

from .rounds import BULK, meter, serve_rounds

_TIME = struct.Struct("d")


async def main(url):
    queries = Queries(AsyncpgPoolDriver(await asyncpg.create_pool(url, min_size=8, max_size=8)))
    await queries.install()
    manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(url))))

    @manager.entrypoint("job")
    async def do_job(job):
        meter.arrive(*_TIME.unpack_from(job.payload))

    def add_job(_key, began, body):
        return queries.enqueue("job", _TIME.pack(began) + body)

    def add_bulk(_key, began, body):
        return queries.enqueue(["job"] * BULK, [_TIME.pack(began) + body] * BULK, [0] * BULK)

    worker = asyncio.create_task(manager.run(batch_size=100))
    await serve_rounds({"job": add_job, "batch": add_bulk})
    worker.cancel()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
