"""examples/webhooks beside its last release, and FastAPI with ``SKIP LOCKED``: ``nox -s bench -- webhooks``, 8 minutes.

Each side has three processes, and a database of the same PostgreSQL. Ten tenants post events of 500 bytes over HTTP,
and each event goes to two endpoints. The sides take turns, first with 32 clients that wait only for their answers, and
then with ten events a second. A round ends when all events have arrived, and the nodes have removed their records,
which they do here after seconds. The figures are the processor time of the three processes, and that of PostgreSQL, for
one event. ``webhooks.backlogs`` measures queues that only drain.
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
from benchmarks.queues.node import REMOVED_WITHIN
from benchmarks.rpc.installation import ROOT, last_release_in
from examples.webhooks.receiver import SECRET
from tests.support.databases.postgres_server import run_postgres

from .peer import ENDPOINTS, TABLE, TENANTS

EVENT = {"kind": "order.paid", "data": "x" * 450}
CLIENTS = 32
SIDES = "today", "release", "table"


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
def running(module, variables, folder):
    """Run a module, and print its output if it ends by itself."""
    with tempfile.TemporaryFile("w+") as log:
        command = [sys.executable, "-m", *module]
        process = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log)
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


def start(side, postgres, stack, target):
    """Start the three processes of a side. Return them, their addresses for HTTP, and their database."""
    database = postgres.new_database()
    variables = {"RECEIVER": target, "DATABASE": postgres.url(database), "WEBHOOK_HOSTS": "127.0.0.1"}
    variables["WEBHOOK_TOKENS"] = ",".join(f"{tenant}={tenant}" for tenant in TENANTS)
    root = last_release_in(stack.enter_context(tempfile.TemporaryDirectory())) if side == "release" else ROOT
    addresses, processes = free_addresses(6), []
    if side == "table":
        postgres.execute(TABLE, database=database)
    for http, listen in zip(addresses[:3], addresses[3:], strict=True):
        if side == "table":
            command = ["uvicorn", "benchmarks.webhooks.peer:web", "--port", http.rpartition(":")[2], "--no-access-log"]
        else:
            command = ["benchmarks.webhooks.node", "run", "examples.webhooks.services:services", "--admin", "off"]
            command += ["--web", "examples.webhooks.web:web", "--cluster", f"webhooks-{side}", "--http", http]
            command += ["--listen", listen, "--join", addresses[3], "--storage", postgres.url(database)]
        processes.append(stack.enter_context(running(command, variables, root)))
    return processes, addresses[:3], database


async def measure(postgres, stack, options):
    receiver = Receiver()
    server = await asyncio.start_server(receiver.serve, "127.0.0.1", 0)
    target = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    connect = partial(httpx.AsyncClient, trust_env=False, timeout=None, verify=False)
    processes, clients, databases = {}, {}, {}
    for side in options.sides:
        processes[side], addresses, databases[side] = start(side, postgres, stack, target)
        clients[side] = [connect(base_url=f"http://{addresses[number % 3]}") for number in range(CLIENTS)]
        await asyncio.gather(*map(wait_serving, clients[side], processes[side]))
    await asyncio.sleep(15)  # the nodes take their keys in steps
    for side, tenant, name in itertools.product(options.sides, TENANTS, ENDPOINTS):
        if side != "table":
            await ask(clients[side][0], "PUT", f"/v1/endpoints/{name}", tenant, {"url": target, "secret": SECRET})

    def seconds_of(side):
        groups = [process.pid for process in processes[side]], postgres.processes_of(databases[side])
        return [sum(map(processor_seconds, group)) for group in groups]

    async def milliseconds(side, count, pause):
        before = seconds_of(side)
        await post_events(clients[side], receiver, count, pause=pause)
        await asyncio.sleep(0 if side == "table" else REMOVED_WITHIN)
        ours, database = ((end - begin) / count * 1000 for begin, end in zip(before, seconds_of(side), strict=True))
        return ours, database, ours + database

    for side in options.sides:
        await post_events(clients[side], receiver, 100, pause=0)
    await asyncio.sleep(REMOVED_WITHIN)
    print("| ms for an event | side | Python | PostgreSQL | both |\n|---|---|---:|---:|---:|")  # noqa: T201
    for load, count, pause in ("saturated", options.events, 0), ("ten a second", 100, 0.1):
        rounds = defaultdict(list)
        for _, side in itertools.product(range(options.rounds), options.sides):
            rounds[side].append(await milliseconds(side, count, pause))
        for side, results in rounds.items():
            cells = [f"{median(figures):.2f}" for figures in zip(*results, strict=True)]
            print(f"| {load} | {side} |", " | ".join(cells), "|", flush=True)  # noqa: T201


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=1_000, help="of a saturated round (%(default)s)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    options = parser.parse_args()
    with run_postgres() as postgres, ExitStack() as stack:
        asyncio.run(measure(postgres, stack, options))


if __name__ == "__main__":
    main()
