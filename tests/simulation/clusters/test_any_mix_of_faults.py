"""Random faults that overlap, under load; then quiet, in which everything has to come right."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from swimring.testing import dice
from tests.support.calls.call_load import Ledger, under_load
from tests.support.simulation.quiescence import check_nothing_left

ENDS = ("crash", "freeze", "drain")
NETWORK = ("partition", "partition", "one way", "loss", "duplication", "latency", "refusal")


async def check_any_mix(cluster):
    ledger = Ledger()
    nodes = await cluster.start(5, ledger.service)
    await cluster.settled()
    mortal = dice("mortal", cluster.seed).sample(nodes, 4)  # one node always runs
    async with (
        under_load(cluster, ledger, callers=5, pause=0.5, work=0.3, patience=150) as load,
        trio.open_nursery() as nursery,
    ):
        for kinds, among in ((ENDS, mortal[:2]), (ENDS, mortal[2:]), (NETWORK, nodes)):
            nursery.start_soon(partial(cluster.random_faults, 20, kinds=kinds, among=among, at_most=2))
    load.check()
    await check_nothing_left(cluster, ledger.service.name)


async def test_after_any_mix_of_faults_every_call_kept_its_rules_and_nothing_is_left(cluster, seed):
    await check_any_mix(cluster)


@pytest.mark.costly
@pytest.mark.swimring(secret=bytes(range(32)))
async def test_after_any_mix_of_faults_a_sealed_cluster_is_in_order_too(cluster, seed):
    await check_any_mix(cluster)
