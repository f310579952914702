"""Whether an append and a page of ``find`` cost more in a large database: ``nox -s bench -- records``, three minutes.

Two nodes run in this process, each with a database of its own. One has a key with 10 records and 10,000 indexed keys,
the other a million of both. They take turns in each round, one call at a time. PostgreSQL runs without autovacuum, so
its plans have no statistics. The status is 1 if a ratio is above 1.5.
"""

from __future__ import annotations

import argparse
import base64
import logging
import random
import sqlite3
import sys
import tempfile
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from time import process_time
from typing import TYPE_CHECKING, Any

import trio

from swimring import Node, Request, Service, open_node
from tests.support.databases.postgres_server import run_postgres

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

ROUNDS, CALLS, PAGE, AT_ONCE, BOUND = 7, 100, 50, 2_000, 1.5
TEMPLATE = "template"


@dataclass
class Chat:
    user: str = ""
    title: str = ""


app = Service("chats")
chats = app.own_keys(Chat, durable=True, find_by=["user"])
messages = chats.records("messages", str)


@app.on("say")
async def say(request: Request, times: int) -> int:
    mine = messages.of(request)
    return [mine.append("a message of usual length, which has about sixty characters") for _ in range(times)][-1]


@app.on("give")
async def give(request: Request, user: str) -> None:
    chats.of(request).state = Chat(user, "a title")


COPIES = (
    """INSERT INTO swimring_states SELECT cluster, service, {key}, fence, owner, sequence, present, used, due, content
    FROM swimring_states, numbers WHERE key = {template}""",
    """INSERT INTO swimring_entries SELECT cluster, service, {key}, name, sequence, used, {entry}
    FROM swimring_entries, numbers WHERE key = {template} AND name <> ''""",
)
"""They copy one key under other names. Through a node, a million keys would take most of the time."""
NUMBERS = "WITH RECURSIVE numbers (n) AS (SELECT {} UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < {}) "
FIRST_KEY = 10_000_000


def copies_of_the_template(count: int, *, key: str, joined: str) -> list[str]:
    """Return the statements for a database that writes a key as ``key``, and joins bytes as ``joined``."""
    entry = joined.format(f"substr(entry, 1, length(entry) - {len(TEMPLATE)})", key)
    parts = {"key": key, "entry": entry, "template": joined.format(repr(TEMPLATE), "''")}
    return [NUMBERS.format(FIRST_KEY, FIRST_KEY + count) + copy.format(**parts) for copy in COPIES]


class Databases:
    """The two databases of one kind."""

    def __init__(self, kind: str, stack: ExitStack) -> None:
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._server: Any = stack.enter_context(run_postgres()) if kind == "PostgreSQL" else None
        if self._server is not None:
            self._server.execute("ALTER SYSTEM SET autovacuum = off")
            self._server.execute("SELECT pg_reload_conf()")

    def create(self, name: str) -> str:
        if self._server is None:
            return str(self._folder / name)
        self._server.execute(f"CREATE DATABASE {name}")
        return str(self._server.url(name))

    def copy_template(self, name: str, count: int) -> None:
        if self._server is not None:
            for statement in copies_of_the_template(count, key="n::text::bytea", joined="({}::bytea || {})"):
                self._server.execute(statement, database=name)
            return
        with closing(sqlite3.connect(self._folder / name, isolation_level=None)) as connection:
            for statement in copies_of_the_template(count, key="CAST(n AS BLOB)", joined="CAST({} || {} AS BLOB)"):
                connection.execute(statement)

    async def milliseconds(self, call: Callable[[], Awaitable[object]]) -> float:
        """Return the processor time of one call, in this process and in the server."""
        found = "SELECT pid FROM pg_stat_activity WHERE application_name = 'swimring'"
        servers = (
            [] if self._server is None else [Path(f"/proc/{pid}/schedstat") for (pid,) in self._server.execute(found)]
        )

        def now() -> float:
            return process_time() + sum(int(server.read_text().split()[0]) for server in servers) / 1e9

        began = now()
        for _ in range(CALLS):
            await call()
        return (now() - began) / CALLS * 1e3


async def find_page(node: Node, keys: int, dice: random.Random) -> None:
    """Read a page that begins behind a random key."""
    assert chats.indexes is not None
    index = next(iter(chats.indexes.fields))
    entry = chats.indexes.entries(Chat("ada"), b"%d" % (FIRST_KEY + dice.randrange(keys - PAGE)))[index] or b""
    found = await node.find(chats, {"user": "ada"}, limit=PAGE, after=base64.urlsafe_b64encode(entry).decode())
    assert len(found.states) == PAGE


async def measure(databases: Databases, large: int) -> dict[str, list[float]]:
    """Return the medians for the small and the large database, by operation."""
    sizes, dice = {"small": (10, 10_000), "large": (large, large)}, random.Random(0)
    async with AsyncExitStack() as stack:
        nodes = {}
        for name, (records, _) in sizes.items():
            opening = open_node(app, cluster=name, listen="127.0.0.1:0", expect=1, storage=databases.create(name))
            node = nodes[name] = await stack.enter_async_context(opening)
            await node.call(give, TEMPLATE, "ada")
            for done in range(0, records, AT_ONCE):
                await node.call(say, "long", min(AT_ONCE, records - done))
        for name, node in nodes.items():
            # A node makes two passes after its start, which would be measured as well.
            while (storage := node.ownership_statistics().storage) and storage.index_passes < 2:  # noqa: ASYNC110
                await trio.sleep(1)
            await trio.to_thread.run_sync(databases.copy_template, name, sizes[name][1])
        times: dict[str, list[list[float]]] = {"an append": [[], []], f"a page of {PAGE} keys": [[], []]}
        for _ in range(ROUNDS):
            for at, (name, node) in enumerate(nodes.items()):
                calls = partial(node.call, say, "long", 1), partial(find_page, node, sizes[name][1], dice)
                for call, found in zip(calls, times.values(), strict=True):
                    found[at].append(await databases.milliseconds(call))
        return {operation: [median(rounds) for rounds in found] for operation, found in times.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--large", type=int, default=1_000_000, help="records and keys in the large database")
    parser.add_argument("--storage", choices=["SQLite", "PostgreSQL"], action="append")
    options, worst = parser.parse_args(), 0.0
    logging.disable(logging.WARNING)
    print("| processor time of | storage | small, ms | large, ms | ratio |\n|---|---|---:|---:|---:|")  # noqa: T201
    for kind in options.storage or ["SQLite", "PostgreSQL"]:
        with ExitStack() as stack:
            for operation, (small, large) in trio.run(measure, Databases(kind, stack), options.large).items():
                print(f"| {operation} | {kind} | {small:.2f} | {large:.2f} | {large / small:.2f} |", flush=True)  # noqa: T201
                worst = max(worst, large / small)
    return int(worst > BOUND)


if __name__ == "__main__":
    sys.exit(main())
