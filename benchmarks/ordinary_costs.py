"""Time ordinary operations beside the last release: ``python -m benchmarks.ordinary_costs``.

Each operation is measured with one item and with 3,000. A cell above 1.2 times is flagged, and the status is then 1.
For the declarations, an item is a handler. With a quoted alias, which can be slow to find, there are only 1 and 30.

Each version runs in a process of its own, as a real node that calls itself. Durable keys are
in SQLite. The two processes take turns, and the least processor time counts, because a busy machine only adds to it.
A count of bytecodes would miss the work that is done in C. New processes measure a cell again before it is flagged.
"""

# ruff: noqa: T201, TID251 - a program that prints, and measures time
import argparse
import gc
import logging
import math
import os
import subprocess
import sys
import tempfile
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, List, Optional

import trio

from swimring import Channel, Request, Service, open_node

SIZES = 1, 3000
MOST = 1.2
"""Times the processor time of the last release."""
ATTEMPTS = 3
ROUNDS = 5
LONGEST_CELL = 3.0
"""Seconds of a slow operation after which its cell gets no further round."""
ROUND = 0.015
"""Seconds of processor time for which a process repeats an operation in one round."""
LONGEST_ROUND = 0.2
"""Seconds after which a round ends anyway, because its operations mostly wait."""


@dataclass
class Line:
    sku: str
    count: int


@dataclass
class Cart:
    lines: list[Line] = field(default_factory=list)
    version: int = 0


Lines = List["Line"]  # noqa: UP006 - as above
LINES = {size: [Line("s", number) for number in range(size)] for size in SIZES}
DOCUMENTS = {size: {"rows": [{"id": number, "tags": ["a", "b"]} for number in range(size)]} for size in SIZES}


@dataclass
class SoldOut(Exception):
    lines: list[Line]


# ------------------------------------------------------------------------------------------------------- the services


class Shop:
    """One service. Unless it ``has_state``, it has only the handlers that need none."""

    def __init__(self, name: str, *, has_state: bool = True, has_middleware: bool = False, **options: Any) -> None:
        self.app = Service(name)
        self.app.error(SoldOut)
        self._add_calls()
        self._add_streams()
        if has_state:
            self._add_state(options)
        if has_middleware:

            @self.app.middleware
            async def pass_on(request, call_next):
                return await call_next(request)

    def _add_calls(self) -> None:
        @self.app.on("take")
        async def take(request: Request, lines: list[Line]) -> None:
            pass

        @self.app.on("take_any")
        async def take_any(request: Request, document: dict[str, Any]) -> None:
            pass

        @self.app.on("give")
        async def give(request: Request, size: int) -> list[Line]:
            return LINES[size]

        @self.app.on("give_any")
        async def give_any(request: Request, size: int) -> dict[str, Any]:
            return DOCUMENTS[size]

        @self.app.on("refuse")
        async def refuse(request: Request, size: int) -> None:
            raise SoldOut(LINES[size])

        @self.app.on("fail")
        async def fail(request: Request, size: int) -> None:
            raise ExceptionGroup("bad rows", [ValueError(number) for number in range(size)])

        self.take, self.take_any, self.give, self.give_any = take, take_any, give, give_any
        self.refuse, self.fail = refuse, fail

    def _add_streams(self) -> None:
        @self.app.on("produce")
        async def produce(request: Request, size: int) -> AsyncIterator[Line]:
            for line in LINES[size]:
                yield line

        @self.app.on("consume")
        async def consume(channel: Channel[Line, None]) -> None:
            async for _ in channel:
                pass

        self.produce, self.consume = produce, consume

    def _add_state(self, options: dict[str, Any]) -> None:
        carts = self.app.own_keys(Cart, **{"replicas": 0} | options)

        @self.app.on("fill", once=False)
        async def fill(request: Request, size: int) -> None:
            self._last_state = weakref.ref(carts.of(request).state)
            carts.of(request).state.lines = [Line("s", number) for number in range(size)]
            await carts.of(request).checkpoint()

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return len(carts.of(request).state.lines)

        @self.app.on("reopen", idempotent=True)
        async def reopen(request: Request) -> None:
            assert carts.of(request).state is not self._last_state(), "the key was still open"
            self._last_state = weakref.ref(carts.of(request).state)

        @self.app.on("show", idempotent=True, shared=True)
        async def show(request: Request) -> Cart:
            return carts.of(request).state

        @self.app.on("write", once=False)
        async def write(request: Request) -> None:
            carts.of(request).state.version += 1
            await carts.of(request).checkpoint()

        @self.app.on("transact", once=True)
        async def transact(request: Request) -> None:
            carts.of(request).state.version += 1

        @self.app.on("delete")
        async def delete(request: Request) -> None:
            await carts.of(request).delete()

        @self.app.on("watch", idempotent=True)
        async def watch(request: Request) -> AsyncIterator[bool]:
            async for cart in carts.of(request).changes():
                yield cart is None

        self.fill, self.read, self.show, self.write = fill, read, show, write
        self.transact, self.delete, self.watch, self.reopen = transact, delete, watch, reopen


IDLE = 0.02
PLAIN = Shop("plain", has_state=False)
MEMORY = Shop("memory")
GUARDED = Shop("guarded", has_middleware=True)
DURABLE = Shop("durable", durable=True)
CLOSING = Shop("closing", idle=IDLE)
CLOSING_DURABLE = Shop("closing-durable", durable=True, idle=IDLE)
SHOPS = PLAIN, MEMORY, GUARDED, DURABLE, CLOSING, CLOSING_DURABLE

# ----------------------------------------------------------------------------------------------------- the operations
# Each is an async generator of the node, a new key and the size. It yields what is to be timed, again and again.


def declarations(hint, *, items_per_handler=1):
    async def operations(_node, _key, size):
        async def declare():
            app = Service("declared")
            for number in range(math.ceil(size / items_per_handler)):

                @app.on(f"edit{number}")
                async def edit(request: Request, lines: hint = None) -> hint:
                    return lines

        while True:
            yield declare

    return operations


def arguments(handler, values):
    async def operations(node, key, size):
        while True:
            yield lambda: node.call(handler, key, values[size])

    return operations


async def messages(node, key, size):
    while True:
        yield lambda: node.request({"ns": "plain", "cmd": "take_any", "key": key, "document": DOCUMENTS[size]})


def answers(handler, *, watched_by=None):
    async def operations(node, key, size):
        if watched_by is not None:
            async with node.open(watched_by, key) as changes:
                await changes.receive()
        while True:
            yield lambda: node.call(handler, key, size)

    return operations


def errors(handler, kind):
    async def operations(node, key, size):
        async def call():
            with suppress(kind):
                await node.call(handler, key, size)
                raise AssertionError("the call has not failed")

        while True:
            yield call

    return operations


def on_state(shop, handler, *, refills=False):
    async def operations(node, key, size):
        await node.call(shop.fill, key, size)
        while True:
            yield lambda: node.call(handler, key)
            if refills:
                await node.call(shop.fill, key, size)

    return operations


def openings(shop):
    async def operations(node, key, size):
        await node.call(shop.fill, key, size)
        while True:
            await trio.sleep(3 * IDLE)
            yield lambda: node.call(shop.reopen, key)

    return operations


async def items_down(node, key, size):
    async def receive():
        async with node.open(PLAIN.produce, key, size) as lines:
            async for _ in lines:
                pass

    while True:
        yield receive


async def items_up(node, key, size):
    async def send():
        async with node.open(PLAIN.consume, key) as channel:
            for line in LINES[size]:
                await channel.send(line)
            await channel.result()

    while True:
        yield send


OPERATIONS = {
    "declare handlers": declarations(list[Line] | None),
    "declare handlers with a quoted alias": declarations(Optional["Lines"], items_per_handler=100),
    "call with types": arguments(PLAIN.take, LINES),
    "call without types": arguments(PLAIN.take_any, DOCUMENTS),
    "call by a message": messages,
    "answer with types": answers(PLAIN.give),
    "answer without types": answers(PLAIN.give_any),
    "answer of a key with types": answers(MEMORY.give),
    "answer of a key without types": answers(MEMORY.give_any),
    "answer of a watched key with types": answers(MEMORY.give, watched_by=MEMORY.watch),
    "answer of a watched key without types": answers(MEMORY.give_any, watched_by=MEMORY.watch),
    "answer through middleware with types": answers(GUARDED.give),
    "answer through middleware without types": answers(GUARDED.give_any),
    "declared error": errors(PLAIN.refuse, SoldOut),
    "declared error of a key": errors(MEMORY.refuse, SoldOut),
    "group of errors": errors(PLAIN.fail, ExceptionGroup),
    "group of errors of a key": errors(MEMORY.fail, ExceptionGroup),
    "read": on_state(MEMORY, MEMORY.read),
    "read, durable": on_state(DURABLE, DURABLE.read),
    "shared read of the whole state": on_state(MEMORY, MEMORY.show),
    "write": on_state(MEMORY, MEMORY.write),
    "write with once=True": on_state(MEMORY, MEMORY.transact),
    "write, durable": on_state(DURABLE, DURABLE.write),
    "deletion": on_state(MEMORY, MEMORY.delete, refills=True),
    "deletion, durable": on_state(DURABLE, DURABLE.delete, refills=True),
    "items down": items_down,
    "items up": items_up,
    "open a key": openings(CLOSING),
    "open a key, durable": openings(CLOSING_DURABLE),
}


# ------------------------------------------------------------------------------------------- the process of a version


async def least_seconds(operations) -> float:
    """Return the least processor time of the operations of one round."""
    least = math.inf
    gc.collect()
    gc.freeze()  # or a full collection would take longer with each round
    spent_at, late_at = time.process_time() + ROUND, time.monotonic() + LONGEST_ROUND
    async for operation in operations:
        began = time.process_time()
        await operation()
        least = min(least, time.process_time() - began)
        if time.process_time() > spent_at or time.monotonic() > late_at:
            break
    await operations.aclose()
    return least


async def serve(folder: str) -> None:
    """Answer each line of the input, a size and an operation, with the seconds of one round."""
    logging.disable()
    keys = (f"key-{number}" for number in count())
    settings = {"listen": "127.0.0.1:0", "cluster": "costs", "profile": "wan", "storage": f"sqlite:///{folder}/keys.db"}
    async with open_node(*(shop.app for shop in SHOPS), **settings) as node:
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            size, name = line.strip().split(" ", 1)
            print(await least_seconds(OPERATIONS[name](node, next(keys), int(size))), flush=True)


# ----------------------------------------------------------------------------------------------------- the comparison

Cell = tuple[str, int | str]


def start(source: Path, script: str, stack: ExitStack) -> subprocess.Popen[str]:
    """Start a process that imports swimring from ``source``. It ends with ``stack``, which closes its input."""
    command = sys.executable, "-P", script, "--serve", stack.enter_context(tempfile.TemporaryDirectory())
    environment = os.environ | {"PYTHONPATH": str(source)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    return stack.enter_context(subprocess.Popen(command, env=environment, **pipes))


def ask(process: subprocess.Popen[str], cell: Cell) -> float:
    name, size = cell
    print(size, name, file=process.stdin, flush=True)
    line = process.stdout.readline()
    if not line:
        sys.exit(f"{name!r} has failed: {size}")
    return float(line)


def measure(cells: list[Cell], before: Path, today: Path, script: str = __file__) -> dict[Cell, tuple[float, float]]:
    """Return the seconds of each cell with both sources, which ``script`` serves."""
    found = {}
    with ExitStack() as stack:
        old, new = start(before, script, stack), start(today, script, stack)
        for cell in cells:
            rounds = []
            while len(rounds) < ROUNDS and sum(map(sum, rounds)) < LONGEST_CELL:
                rounds.append((ask(old, cell), ask(new, cell)))
            found[cell] = min(seconds for seconds, _ in rounds), min(seconds for _, seconds in rounds)
    return found


def flagged(found: dict[Cell, tuple[float, float]]) -> list[Cell]:
    return [cell for cell, (before, today) in found.items() if today > MOST * before]


def print_table(names: list[str], found: dict[Cell, tuple[float, float]]) -> None:
    print("| µs | 1 item: before | today | ratio | 3,000 items: before | today | ratio |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    for name in names:
        columns = [name]
        for size in SIZES:
            before, today = found[name, size]
            ratio = f"{today / before:.2f}"
            columns += [
                f"{before * 1e6:,.0f}",
                f"{today * 1e6:,.0f}",
                f"**{ratio}**" if today > MOST * before else ratio,
            ]
        print(f"| {' | '.join(columns)} |")


def main() -> None:
    from benchmarks.rpc.installation import LAST_RELEASE, ROOT, last_release_in

    parser = argparse.ArgumentParser(prog="nox -s bench -- ordinary_costs", description=__doc__)
    parser.add_argument("words", nargs="*", help="only the operations whose names contain one of these")
    parser.add_argument("--beside", default=LAST_RELEASE, help="the commit to compare with (%(default)s)")
    parser.add_argument("--commit", help="measure this commit instead of the checkout")
    asked = parser.parse_args()
    names = [name for name in OPERATIONS if any(word in name for word in asked.words or [""])]
    if not names:
        parser.error(f"no operation has such a name. They are: {'; '.join(OPERATIONS)}")
    with tempfile.TemporaryDirectory() as folder:
        before = last_release_in(folder, asked.beside)
        today = last_release_in(folder, asked.commit) if asked.commit else ROOT
        found = {}
        cells = [(name, size) for name in names for size in SIZES]
        for _ in range(ATTEMPTS):
            found |= measure(cells, before, today)
            cells = flagged(found)
            if not cells:
                break
    print_table(names, found)
    if cells:
        listed = "; ".join(f"{name} ({size:,})" for name, size in cells)
        sys.exit(f"more than {MOST} times the time of {asked.beside}: {listed}")


if __name__ == "__main__":
    trio.run(serve, sys.argv[2]) if sys.argv[1:2] == ["--serve"] else main()
