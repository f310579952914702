"""Runs a rule about the simulator inside a simulation."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from swimring.testing import SimulatedNetwork, open_simulated_network, run_simulation
from swimring.testing.exploration.search import runs

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


@pytest.fixture
def simulate() -> Callable[[Callable[[SimulatedNetwork], Awaitable[None]]], None]:
    """Run the given async function with a simulated network, in virtual time."""

    def run(rule: Callable[[SimulatedNetwork], Awaitable[None]]) -> None:
        async def main() -> None:
            async with open_simulated_network() as network:
                await rule(network)

        run_simulation(main, seed=1)

    return run


@pytest.fixture
def short_recovery(monkeypatch, in_a_sweep):
    """Idle seconds are most of the cost of a failed trial. Only the release check waits the full time after a fault."""

    def shortened(make):
        return lambda *given: replace(make(*given), recovers_within=runs.USUALLY_RECOVERS_WITHIN)

    if not in_a_sweep:
        for name in "of", "without_deadline":
            monkeypatch.setattr(runs.Trial, name, shortened(getattr(runs.Trial, name)))
