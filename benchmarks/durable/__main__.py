"""Increments a second that survive a power cut: swimring beside Restate, and beside one UPDATE for each.

The systems take turns, and each has the machine to itself. One process on asyncio calls all of them, for 1,000 keys,
and checks each answer. Restate comes from npm, its SDK from the Python package index.

Restate has one server and a service in Python; the UPDATE goes through psycopg. In swimring a lone call waits for a
commit of its own, and passes a node on its way to the database.
"""

# ruff: noqa: T201, TID251 - a program that measures time, and prints
import argparse
import asyncio
import importlib
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

import psycopg

from benchmarks.chaos.durable import open_database
from benchmarks.chaos.fleet import environment, free_addresses
from benchmarks.rpc.installation import ROOT, default_folder, npm_install, pip_install, versions
from swimring.client import connect

KEYS = 1_000
AT_A_TIME = (1, 100)
RESTATE = "@restatedev/restate-server", "1.8.1"
PACKAGES = {"restate": "restate-sdk==1.5.5", "hypercorn": "hypercorn==0.19.2", "aiohttp": "aiohttp"}
STARTS_WITHIN = 60.0


@contextmanager
def running(*command, **variables):
    quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, env=environment() | variables, cwd=ROOT, process_group=0, **quiet) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


async def once_it_answers(attempt):
    until = time.perf_counter() + STARTS_WITHIN
    while time.perf_counter() < until:
        with suppress(Exception):
            return await attempt()
        await asyncio.sleep(0.2)
    return await attempt()  # raises the cause


@asynccontextmanager
async def open_swimring(kind, *, nodes):
    from benchmarks.chaos.durable_service import add

    async with AsyncExitStack() as stack:
        storage, _ = stack.enter_context(open_database("sqlite" if kind == "memory" else kind))
        addresses = free_addresses(nodes)
        for address in addresses:
            command = [sys.executable, "-m", "swimring", "run", "benchmarks.chaos.durable_service:app"]
            command += ["--admin", "off", "--listen", address, "--join", addresses[0], "--storage", storage]
            stack.enter_context(running(*command, CHAOS_DURABLE=str(int(kind != "memory"))))
        mesh = await once_it_answers(lambda: stack.enter_async_context(connect(*addresses)))
        await mesh.wait_ring("counter", nodes=nodes)
        await asyncio.sleep(3)  # the nodes take their keys in steps
        yield lambda key: mesh.call(add, f"k{key}")


@asynccontextmanager
async def open_updates(*, connections):
    async with AsyncExitStack() as stack:
        url, server = stack.enter_context(open_database("postgresql"))
        server.execute("CREATE TABLE counters (key integer PRIMARY KEY, value bigint NOT NULL)")
        server.execute(f"INSERT INTO counters SELECT generate_series(0, {KEYS - 1}), 0")
        pool = asyncio.LifoQueue()
        for _ in range(connections):
            pool.put_nowait(
                await stack.enter_async_context(await psycopg.AsyncConnection.connect(url, autocommit=True))
            )

        async def add(key):
            connection = await pool.get()
            cursor = await connection.execute(
                "UPDATE counters SET value = value + 1 WHERE key = %s RETURNING value", [key]
            )
            (value,) = await cursor.fetchone()
            pool.put_nowait(connection)
            return value

        yield add


@asynccontextmanager
async def open_restate(folder):
    aiohttp = importlib.import_module("aiohttp")
    (server,) = folder.glob("node_modules/@restatedev/restate-server-*/bin/restate-server")
    service, ingress, admin, fabric = free_addresses(4)
    async with AsyncExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory())
        settings = {
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_INGRESS__BIND_ADDRESS": ingress,
            "RESTATE_ADMIN__BIND_ADDRESS": admin,
            "RESTATE_LOG_FILTER": "warn",
        }
        options = ("--base-dir", data, "--listen-mode", "tcp", "--bind-address", fabric)
        stack.enter_context(running(server, *options, "--advertised-address", f"http://{fabric}/", **settings))
        target = "benchmarks.durable.restate_counter:app"
        stack.enter_context(running(sys.executable, "-m", "hypercorn", target, "--bind", service))
        session = await stack.enter_async_context(
            aiohttp.ClientSession(raise_for_status=True, skip_auto_headers=["Content-Type"])
        )

        async def post(url, **options):
            async with session.post(url, **options) as response:
                return await response.json()

        await once_it_answers(
            lambda: post(
                f"http://{admin}/deployments",
                json={"uri": f"http://{service}"},
                headers={"Content-Type": "application/json"},
            )
        )
        await once_it_answers(lambda: post(f"http://{ingress}/counter/first/add"))
        yield lambda key: post(f"http://{ingress}/counter/k{key}/add")


async def measure(open_system, seconds):
    """Return the increments a second for each of `AT_A_TIME`."""
    rng, answers, rates = random.Random(0), defaultdict(list), {}

    async def count(keys):
        for key in keys:
            value = await add(key)
            answers[key].append(value)

    def draw_keys(until):
        while time.perf_counter() < until:
            yield rng.randrange(KEYS)

    async with open_system() as add:
        await asyncio.gather(*(count(range(first, KEYS, 100)) for first in range(100)))  # opens all keys
        for callers in AT_A_TIME:
            before, began = sum(map(len, answers.values())), time.perf_counter()
            await asyncio.gather(*(count(draw_keys(began + seconds)) for _ in range(callers)))
            rates[callers] = (sum(map(len, answers.values())) - before) / (time.perf_counter() - began)
    assert all(sorted(values) == list(range(1, len(values) + 1)) for values in answers.values()), "a count is wrong"
    return rates


def main():
    parser = argparse.ArgumentParser(prog="nox -s bench -- durable", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--only", default="", help="a part of the names of the systems to measure")
    parser.add_argument("--quick", action="store_true", help="one short round")
    parser.add_argument("--folder", type=Path, default=default_folder() / "restate", help="default: %(default)s")
    given = parser.parse_args()
    systems = {
        "swimring, SQLite": partial(open_swimring, "sqlite", nodes=given.nodes),
        "swimring, PostgreSQL": partial(open_swimring, "postgresql", nodes=given.nodes),
        "swimring, in memory (not durable)": partial(open_swimring, "memory", nodes=given.nodes),
        "UPDATE, 10 connections": partial(open_updates, connections=10),
        "Restate, Python service": partial(open_restate, given.folder),
    }
    systems = {name: system for name, system in systems.items() if given.only in name}
    if "Restate, Python service" in systems and (
        reason := npm_install(given.folder, *RESTATE) or pip_install(**PACKAGES)
    ):
        print(f"without Restate: {reason}")
        del systems["Restate, Python service"]
    rounds = defaultdict(list)
    for _ in range(1 if given.quick else given.rounds):
        for name, system in systems.items():
            rounds[name].append(asyncio.run(measure(system, 1.0 if given.quick else given.seconds)))
    print(f"increments a second: median (least to most); {versions('psycopg', 'restate-sdk')}\n")
    print("| |", " | ".join(f"{callers} at a time" for callers in AT_A_TIME), "|\n|---|---|---|")
    for name, found in rounds.items():
        columns = ([rates[callers] for rates in found] for callers in AT_A_TIME)
        cells = (f"{statistics.median(one):,.0f} ({min(one):,.0f} to {max(one):,.0f})" for one in columns)
        print(f"| {name} |", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
