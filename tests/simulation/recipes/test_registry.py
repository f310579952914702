"""Addresses are found while their checks succeed, whatever happens to the nodes that keep them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.recipes import Registry
from swimring.recipes import registry as module
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation

if TYPE_CHECKING:
    from swimring.testing import SimNode

EVERY = 0.5
SEEN_WITHIN = 3.0
"""Seconds after which callers see that an address was withdrawn or is back, also if a node is killed meanwhile."""


class Databases:
    """Instances whose checks fail now and then, and what callers find."""

    def __init__(self) -> None:
        self.registry = Registry("registry")
        self.rng = dice("databases", current_seed())
        self.changed: dict[str, tuple[bool, float]] = {}
        """By address, whether it has to be found, and since when."""
        self.wrong: list[str] = []
        self.looks = 0

    async def announce(self, node: SimNode, address: str) -> None:
        outcomes: list[bool] = []
        in_a_row = 0

        async def check() -> None:
            nonlocal in_a_row
            if not outcomes:
                outcomes.extend([False] * self.rng.choice([1, 2, 2, 14]) + [True] * self.rng.choice([1, 1, 10]))
            succeeds = outcomes.pop(0)
            in_a_row = 0 if succeeds else in_a_row + 1
            has_to_be_found = in_a_row < 3  # the number that the documentation promises
            if self.changed[address][0] != has_to_be_found:
                self.changed[address] = has_to_be_found, trio.current_time()
            if not succeeds:
                raise ConnectionError

        self.changed[address] = True, trio.current_time()
        async with self.registry.announce(node.node, "db", address, check=check, every=EVERY):
            await trio.sleep_forever()

    async def look(self, node: SimNode) -> None:
        while True:
            await trio.sleep(self.rng.uniform(0, 0.3))
            began, before = trio.current_time(), dict(self.changed)
            found = {one.address for one in await self.registry.find(node.node, "db")}
            for address, (has_to_be_found, since) in before.items():
                if since < began - SEEN_WITHIN and self.changed[address] == (has_to_be_found, since):
                    self.looks += 1
                    if has_to_be_found != (address in found):
                        self.wrong.append(f"{began:.2f}: {address} has to be found: {has_to_be_found}")


async def run() -> Databases:
    """Kill the nodes that keep the addresses, one after the other."""
    databases = Databases()
    async with open_sim_cluster() as cluster:
        first, *others = await cluster.start(3, databases.registry)
        (member,) = await cluster.start(1)
        await cluster.settled()
        async with trio.open_nursery() as nursery:
            for node in (first, member):
                nursery.start_soon(databases.look, node)
                for number in range(3):
                    nursery.start_soon(databases.announce, node, f"{node.name}:{number}")
            await trio.sleep(4)
            for node in others:
                node.crash()
                await trio.sleep(databases.rng.uniform(1, 4))
                await node.restart()
                await cluster.settled()
            nursery.cancel_scope.cancel()
    return databases


@pytest.mark.costly
def test_addresses_are_found_while_their_checks_succeed(seed: int) -> None:
    databases = run_simulation(run, seed=seed)
    assert databases.wrong == []
    assert databases.looks > 10


@pytest.mark.parametrize("failures", [2, 100])
def test_an_address_that_is_withdrawn_too_early_or_never_is_found(
    failures: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_FAILURES", failures)
    assert any(run_simulation(run, seed=seed).wrong for seed in range(200))
