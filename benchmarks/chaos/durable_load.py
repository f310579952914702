"""A client that counts and reads durable keys and records each call. `Asker` sends it commands on stdin."""

# ruff: noqa: T201, TID251 - a program that prints; processes of one machine share its monotonic clock
import json
import random
import sys
import time

import trio

from swimring import CallError
from swimring.client import connect

from .durable_service import add, read

CALLERS = 20
PATIENCE = 90.0


class Load:
    def __init__(self, mesh, nursery):
        self._mesh, self._nursery = mesh, nursery
        self._calls = []
        self._answered = trio.Semaphore(0)
        self._is_stopping, self._stopped = False, trio.Event()

    async def settled(self, nodes):
        await self._mesh.wait_ring("counter", nodes=nodes)

    async def begin(self, keys, seed):
        self._nursery.start_soon(self._run, keys, random.Random(seed))

    async def answered(self, count):
        """Wait until so many further calls have an answer."""
        self._answered = answered = trio.Semaphore(0)
        for _ in range(count):
            await answered.acquire()

    async def end(self):
        self._is_stopping = True
        await self._stopped.wait()
        return self._calls

    async def values(self, keys):
        return {f"k{number}": await self._mesh.call(read, f"k{number}") for number in range(keys)}

    async def _run(self, keys, rng):
        async def call_again_and_again():
            while not self._is_stopping:
                await self._call(f"k{rng.randrange(keys)}", adds=rng.random() < 0.7)

        async with trio.open_nursery() as callers:
            for _ in range(CALLERS):
                callers.start_soon(call_again_and_again)
        self._stopped.set()

    async def _call(self, key, *, adds):
        call = {"key": key, "adds": adds, "began": time.monotonic()}
        self._calls.append(call)
        try:
            call["value"] = await self._mesh.within(PATIENCE).call(add if adds else read, key)
            call["ended"] = time.monotonic()
            self._answered.release()
        except (CallError, TimeoutError) as error:
            call |= {"error": type(error).__name__, "maybe_executed": getattr(error, "maybe_executed", True)}
            await trio.sleep(0.1)


async def main(cluster, *addresses):
    async with connect(*addresses, cluster=cluster) as mesh, trio.open_nursery() as nursery:
        load = Load(mesh, nursery)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            command = json.loads(line)
            number, run = command.pop("number"), getattr(load, command.pop("do"))
            print(json.dumps({"number": number, "value": await run(**command)}), flush=True)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
