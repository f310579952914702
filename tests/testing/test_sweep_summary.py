"""A sweep says what it has reached, and fails if a marked situation has never occurred."""

from __future__ import annotations

import pytest
import trio

from swimring.errors import ConfigError
from swimring.testing import (
    FAULT_KINDS,
    MORE_FAULT_KINDS,
    FaultStep,
    NeverReached,
    current_seed,
    open_sim_cluster,
    run_simulation,
    sometimes,
    sweep_summary,
)

pytestmark = pytest.mark.slow


async def scenario():
    for _ in range(3):
        sometimes("an odd seed", current_seed() % 2)
    await trio.sleep(1)


def sweep(seeds, *situations):
    with sweep_summary(*situations) as summary:
        for seed in seeds:
            run_simulation(scenario, seed=seed)
    return summary


def test_a_situation_counts_once_for_each_run_in_which_it_occurs():
    assert sweep(range(5)).lines() == ["faults: none", "in 2 of 5 runs: an odd seed"]
    with pytest.raises(NeverReached, match=r"none of 2 runs did this occur: an odd seed; unseen$"):
        sweep([0, 2], "unseen")


def test_outside_of_a_sweep_nothing_is_required_and_a_situation_needs_words():
    run_simulation(scenario, seed=0)
    sometimes("no simulation runs", condition=False)
    with pytest.raises(ConfigError, match="a few words first"):
        sometimes(1 < 2, "the arguments are swapped")


def test_each_kind_of_fault_is_counted_and_the_end_of_the_test_is_not():
    kinds = FAULT_KINDS + MORE_FAULT_KINDS

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(2)
            await cluster.run_faults(FaultStep(0, kind, ("n2",), 0.1) for kind in kinds)

    with sweep_summary() as summary:
        run_simulation(main, seed=1)
    # A step counts as what happens in it: a power cut loses two machines, and a wipe follows a crash or a drain.
    composed = {"freeze": 3, "crash": 2, "drain": 2, "wipe": 2, "partition": 2}
    assert summary.faults == dict.fromkeys(set(kinds) - {"replace", "partial partition"}, 1) | composed
