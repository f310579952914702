"""examples/webhooks beside FastAPI with one table and ``SKIP LOCKED``: ``nox -s bench -- webhooks``, three minutes.

Each side has three processes, and a database of the same PostgreSQL. Ten tenants post events of 500 bytes over HTTP,
and each event goes to two endpoints. The sides take turns, first with 32 clients that wait only for their answers, and
then with ten events a second. A round ends when all events have arrived. The figures are the processor time of the
three processes, and that of PostgreSQL, for one event. ``webhooks.backlogs`` measures queues that only drain.
"""

import argparse
import asyncio
import itertools
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from statistics import median

import httpx

from benchmarks.chaos.fleet import free_addresses
from benchmarks.keyed_calls.rounds import processor_seconds
from examples.webhooks.receiver import SECRET
from tests.support.databases.postgres_server import run_postgres

from .peer import ENDPOINTS, TABLE, TENANTS

EVENT = {"kind": "order.paid", "data": "x" * 450}
CLIENTS = 32


class Receiver:
    """Answers each request with 204, and counts it."""

    def __init__(self):
        self.arrived = asyncio.Semaphore(0)

    async def serve(self, reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                self.arrived.release()


@contextmanager
def running(module, variables):
    """Run a module, and print its output if it ends by itself."""
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen([sys.executable, "-m", *module], env=os.environ | variables, stdout=log, stderr=log)
        try:
            yield process
        finally:
            if process.poll() is not None:
                log.seek(0)
                print(log.read())  # noqa: T201
            process.kill()
            process.wait()


async def wait_serving(client, process):
    while process.poll() is None:
        with suppress(httpx.TransportError):
            return await client.get("/")
        await asyncio.sleep(1)
    raise SystemExit("a server has ended")


async def ask(client, method, path, tenant, body):
    answer = await client.request(method, path, json=body, headers={"Authorization": f"Bearer {tenant}"})
    answer.raise_for_status()


async def post_events(clients, receiver, count, *, pause):
    numbers = iter(range(count))

    async def post(own):
        for number, client in zip(numbers, itertools.cycle(own)):
            await asyncio.gather(
                ask(client, "POST", "/v1/events", TENANTS[number % len(TENANTS)], EVENT), asyncio.sleep(pause)
            )

    await asyncio.gather(*map(post, [clients[:3]] if pause else [[client] for client in clients]))
    for _ in range(count * len(ENDPOINTS)):
        await receiver.arrived.acquire()


async def measure(postgres, stack, options):
    receiver = Receiver()
    server = await asyncio.start_server(receiver.serve, "127.0.0.1", 0)
    target = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    databases = {side: postgres.new_database() for side in ("swimring", "peer")}
    urls = {side: postgres.url(database) for side, database in databases.items()}
    postgres.execute(TABLE, database=databases["peer"])
    variables = {"RECEIVER": target, "DATABASE": urls["peer"], "WEBHOOK_HOSTS": "127.0.0.1"}
    variables["WEBHOOK_TOKENS"] = ",".join(f"{tenant}={tenant}" for tenant in TENANTS)
    addresses = free_addresses(9)
    ports, gossip = {"swimring": addresses[:3], "peer": addresses[3:6]}, addresses[6:]
    processes = defaultdict(list)
    for ours, theirs, listen in zip(*ports.values(), gossip, strict=True):
        node = ["swimring", "run", "examples.webhooks.services:services", "--web", "examples.webhooks.web:web"]
        node += ["--cluster", "webhooks", "--http", ours, "--listen", listen, "--join", gossip[0], "--admin", "off"]
        peer = ["uvicorn", "benchmarks.webhooks.peer:web", "--port", theirs.rpartition(":")[2], "--no-access-log"]
        for side, command in ("swimring", [*node, "--storage", urls["swimring"]]), ("peer", peer):
            processes[side].append(stack.enter_context(running(command, variables)))
    connect = partial(httpx.AsyncClient, trust_env=False, timeout=None, verify=False)
    clients = {side: [connect(base_url=f"http://{ports[side][n % 3]}") for n in range(CLIENTS)] for side in ports}
    for side in ports:
        await asyncio.gather(*map(wait_serving, clients[side], processes[side]))
    await asyncio.sleep(15)  # the nodes take their keys in steps
    for tenant, name in itertools.product(TENANTS, ENDPOINTS):
        await ask(clients["swimring"][0], "PUT", f"/v1/endpoints/{name}", tenant, {"url": target, "secret": SECRET})

    async def milliseconds(side, count, pause):
        groups = [process.pid for process in processes[side]], postgres.processes_of(databases[side])
        before = [sum(map(processor_seconds, group)) for group in groups]
        await post_events(clients[side], receiver, count, pause=pause)
        after = [sum(map(processor_seconds, group)) for group in groups]
        return [(end - begin) / count * 1000 for begin, end in zip(before, after, strict=True)]

    for side in ports:
        await post_events(clients[side], receiver, 100, pause=0)
    print("| ms for an event | swimring | its PostgreSQL | peer | its PostgreSQL | ratio | with PostgreSQL |")  # noqa: T201
    for load, count, pause in ("saturated", options.events, 0), ("ten a second", 100, 0.1):
        rounds = [
            [*await milliseconds("swimring", count, pause), *await milliseconds("peer", count, pause)]
            for _ in range(options.rounds)
        ]
        ours, our_database, theirs, their_database = medians = [*map(median, zip(*rounds, strict=True))]
        ratios = ours / theirs, (ours + our_database) / (theirs + their_database)
        print(f"| {load} |", " | ".join(f"{figure:.2f}" for figure in (*medians, *ratios)), "|", flush=True)  # noqa: T201


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=1_000, help="of a saturated round (%(default)s)")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with run_postgres() as postgres, ExitStack() as stack:
        asyncio.run(measure(postgres, stack, options))


if __name__ == "__main__":
    main()
