"""Count the bytecodes of a call with and without the admin port, beside 0.10: ``python -m benchmarks.admin_cost``.

The nodes run on a simulated network, so the counts repeat. They cover both sides.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benchmarks.call_bytecodes import app, echo, fewest_bytecodes
from benchmarks.rpc.installation import ROOT, extract_release
from swimring import Request, Service, open_node
from swimring.admin.http import create_routes
from swimring.testing import open_simulated_network, run_simulation

RELEASE = "41cf08f3"

counter = Service("counter")
counts = counter.own_keys(int, replicas=0)


@counter.on("read", idempotent=True)
async def read(request: Request, text: str) -> int:
    return counts.of(request).state


@counter.on("checkpoint")
async def checkpoint(request: Request, text: str) -> None:
    counts.of(request).state += len(text)
    await counts.of(request).checkpoint()


@counter.on("once", once=True)
async def once(request: Request, text: str) -> None:
    counts.of(request).state += len(text)


async def count(observers: str) -> dict[str, int]:
    found = {}
    settings = {"cluster": "bench", "join": ["local:7979"], "insecure": True, "profile": "wan"}
    async with open_simulated_network() as network, AsyncExitStack() as stack:
        for name, services in ("local", [app, counter]), ("remote", []):
            routes = create_routes()
            instruments = routes.instruments if observers == "admin port" else ()
            place = {"name": name, "listen": f"{name}:7979", "network": network.at(name), "host": network.host(name)}
            node = await stack.enter_async_context(open_node(*services, instruments=instruments, **place, **settings))
            routes.attach(node)
            await node.wait_ring("counter", nodes=1)
            for handler in echo, read, checkpoint, once:
                call = partial(node.call, handler, "k", "hello")
                found[f"{observers}, {name} {handler.cmd}"] = await fewest_bytecodes(call)
    return found


def counts_of(source: Path) -> dict[str, int]:
    """Return the counts with the package ``swimring`` that is in the folder ``source``."""
    environment = {**os.environ, "PYTHONPATH": f"{source}{os.pathsep}{ROOT}"}
    return json.loads(subprocess.check_output([sys.executable, "-P", __file__, "--count"], env=environment))


def main() -> None:
    if "--count" in sys.argv:
        logging.disable()
        print(json.dumps(run_simulation(count, "no observers", seed=1) | run_simulation(count, "admin port", seed=1)))
        return
    with tempfile.TemporaryDirectory() as folder:
        if problem := extract_release(release := Path(folder, "release"), RELEASE):
            sys.exit(problem)
        before = counts_of(release)
    for name, found in counts_of(ROOT).items():
        print(f"{name}: {before[name]} with 0.10, {found} today, {found / before[name] - 1:+.1%}")


if __name__ == "__main__":
    main()
