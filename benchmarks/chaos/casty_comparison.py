"""Run the same scenario with casty: five nodes, as many copies, the same load and the same rules."""

from __future__ import annotations

import os
import random
import secrets
import subprocess
import sys
from contextlib import asynccontextmanager, redirect_stdout
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import trio

from benchmarks.rpc.installation import install_one

from .fleet import ROOT, Broken, free_addresses, leaves, open_fleet
from .load_client import open_asker_of
from .scenarios import NODES, Found, Plan, Scene, kill_in, rolling_in

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
    from pathlib import Path

IN_SCENE = {"rolling": rolling_in, "kill": kill_in}
"""The scenarios that also run with casty."""
HOW = {
    "member": "the load generator is a sixth member, which detects failures and hosts keys, and not a client",
    "quick": "failures are detected with the timings of casty's example of replication, not with its defaults",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Casty:
    """The interpreter with casty, or the reason why it is missing."""

    python: Path
    missing: str | None
    how: Sequence[str] = ()


def find_casty(folder: Path, how: Sequence[str] = ()) -> Casty:
    """Return the installation of the benchmark of calls, which is created if necessary."""
    with redirect_stdout(sys.stderr):
        python, missing = install_one(folder, "casty")
    return Casty(python=python, missing=missing, how=how)


async def beside(ours: Callable[[Plan], Awaitable[Found]], casty: Casty, plan: Plan) -> Found:
    """Run the scenario with swimring, then with casty if installed. Errors of casty do not fail the run."""
    found = await ours(plan)
    if casty.missing is not None:
        return replace(found, beside={"said": [f"casty is not measured: {casty.missing}"]})
    try:
        async with _open_scene(plan, casty) as scene:
            figures, wrong = await IN_SCENE[found.name](scene)
    except* (Broken, trio.BrokenResourceError) as group:
        figures, wrong = {}, [str(error) for error in leaves(group)]
    said = [_version(casty), *(f"{one}: {HOW[one]}" for one in casty.how)]
    return replace(found, beside={**figures, "said": [*said, *(f"by our rules: {text}" for text in wrong)]})


@asynccontextmanager
async def _open_scene(plan: Plan, casty: Casty) -> AsyncIterator[Scene]:
    cluster, addresses = f"chaos-{secrets.token_hex(4)}", free_addresses(NODES)
    command = [str(casty.python), "-m", "benchmarks.chaos.casty_program"]
    told = [cluster, "+".join(casty.how)]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}  # not ours: it has modules for another interpreter
    async with open_fleet(cluster, "casty") as fleet:
        for address in addresses:
            await fleet.add(address, address, [*command, "node", *told, address, *addresses], env).start()
        async with open_asker_of([*command, "ask", *told, *addresses], env) as asker:
            scene = Scene(fleet, asker, plan, random.Random(plan.seed))
            await scene.settled()
            await asker.do("touch", keys=plan.keys)
            yield scene


def _version(casty: Casty) -> str:
    program = "import casty, importlib.metadata as m, platform as p; print(m.version('casty'), p.python_version())"
    done = subprocess.run([casty.python, "-c", program], capture_output=True, text=True, check=False)
    version, _, python = done.stdout.strip().partition(" ")
    return f"casty {version}, Python {python}"
