"""Measure how long a lost machine stays a suspect if the other processes rarely get the processor, in virtual time.

Run it from the root of the repository: ``python -m benchmarks.busy_simulated``. A probe round whose timers were
late accuses no member, so that a suspicion lacks confirmations on a busy machine more than anywhere else.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import functools
import logging
from statistics import median, quantiles
from typing import TYPE_CHECKING

import trio

from swimring.swim import Profile, shortest_suspicion
from swimring.testing import dice, run_simulation
from tests.support.gossip_crowd import collect_rarely, open_crowd

if TYPE_CHECKING:
    from tests.support.gossip_crowd import Crowd, CrowdMember

LAN = Profile.lan()


async def waits(members: int, losses: int, *, is_stalled: float) -> list[float]:
    """Seconds from the first suspicion of each lost machine to the first verdict.

    Each process works for up to a second and then stalls, with its timers, for up to ``is_stalled`` seconds.
    """
    found = []
    async with open_crowd(profile=LAN) as crowd:
        await crowd.gather(members, within=1)
        await crowd.quiet()
        for number in range(losses):
            victim = dice("victims", number).choice(crowd.present)
            async with trio.open_nursery() as nursery:
                for person in crowd.present:
                    if is_stalled and person is not victim:
                        nursery.start_soon(_be_busy, crowd, person, is_stalled)
                await trio.sleep(2)
                found.append(await _lose(crowd, victim))
                nursery.cancel_scope.cancel()
            await crowd.arrive(victim.name, number + 2)
            await crowd.quiet()
    return found


async def _be_busy(crowd: Crowd, person: CrowdMember, is_stalled: float) -> None:
    rng = dice("busy", person.name, trio.current_time())
    while True:
        await trio.sleep(rng.uniform(0, 1))
        with crowd.paused([person]):
            await trio.sleep(rng.uniform(0, is_stalled))


async def _lose(crowd: Crowd, victim: CrowdMember) -> float:
    first: dict[str, float] = {}
    dead = trio.Event()

    def hear(_who: str, about: str, status: str) -> None:
        if about == victim.name:
            first.setdefault(status, trio.current_time())
            if status == "dead":
                dead.set()

    crowd.watch.on_change = hear
    crowd.lose([victim])
    await dead.wait()
    return first["dead"] - first["suspect"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--members", type=int, default=10)
    parser.add_argument("--losses", type=int, default=100)
    arguments = parser.parse_args()
    collect_rarely()
    logging.getLogger("swimring").setLevel(logging.ERROR)
    print(f"shortest: {shortest_suspicion(LAN, arguments.members):.1f} s")
    for is_stalled in (0.0, 1.0):
        scenario = functools.partial(waits, arguments.members, arguments.losses, is_stalled=is_stalled)
        found = run_simulation(scenario, seed=1)
        print(
            f"stands still for up to {is_stalled:.0f} s: median {median(found):.1f}, 95th percentile "
            f"{quantiles(found, n=20)[-1]:.1f}, longest {max(found):.1f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
