"""The cases, and the loop in which a caller runs those that the main program names."""

# ruff: noqa: T201, TID251 - a program that measures time and prints
from __future__ import annotations

import gc
import json
import os
import sys
from functools import cache
from statistics import median
from time import perf_counter
from typing import NamedTuple

import anyio

HOST = "127.0.0.1"
KIB = 1024
FOLLOWERS = 100

payload = cache(os.urandom)


class Case(NamedTuple):
    """A method of the caller, the bytes of a piece, and the pieces of a round."""

    method: str
    size: int
    count: int


CASES = {
    "upload 8K": Case("upload", 8 * KIB, 2048),
    "upload 64K": Case("upload", 64 * KIB, 1024),
    "upload 1M": Case("upload", 1024 * KIB, 64),
    "download 64K": Case("download", 64 * KIB, 1024),
    "yield 64K": Case("items", 64 * KIB, 512),
    "relay 64K": Case("relay", 64 * KIB, 512),
    "echo 1M": Case("echo", 1_000_000, 16),
    "echo 16M": Case("echo", 16_000_000, 2),
    "yield 100": Case("items", 100, 4000),
    "short streams": Case("short_streams", 100, 100),
    "fan-out": Case("fan_out", 100, 15 * FOLLOWERS),
    "lone call": Case("echo", 100, 300),
    "call beside an upload": Case("call_beside_upload", 64 * KIB, 50),
    "32 uploads": Case("many_uploads", 64 * KIB, 1024),
    "beside 20 unread": Case("upload_beside_unread", 64 * KIB, 256),  # the last, because its unread streams stay
}


class Caller:
    """The cases that are made of others. A subclass has the rest."""

    async def short_streams(self, size: int, count: int) -> None:
        for _ in range(count):
            await self.items(size, 3)

    async def call_beside_upload(self, size: int, count: int) -> float:
        async def keep_uploading() -> None:
            while len(waits) < count:
                await self.upload(size, 128)

        waits = []
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_uploading)
            for _ in range(count):
                await anyio.sleep(0.001)
                began = perf_counter()
                await self.echo(100, 1)
                waits.append(perf_counter() - began)
        return median(waits)


async def run_cases(caller: Caller | None, *, port: int = 0) -> None:
    """Report the port of this process, and then run a round for each line of the standard input."""
    bytes(8 * KIB * KIB)  # from now on glibc keeps freed memory, as in any process that has run for a while
    gc.freeze()
    print(port, flush=True)
    while line := await anyio.to_thread.run_sync(sys.stdin.readline):
        case = CASES[line.strip()]
        with anyio.fail_after(120):
            print(json.dumps(await getattr(caller, case.method)(case.size, case.count)), flush=True)
