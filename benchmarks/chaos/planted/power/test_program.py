"""A plain test and a chaos test of the program that the variable BUG names; with MENDED=1, of its mended twin."""

import os
import random
from contextlib import suppress

import pytest
import trio

from benchmarks.chaos.planted.power import BUGS
from benchmarks.chaos.planted.power.kit import BROKEN
from swimring.testing import Outcome

RATE = 10
SECONDS = 30


@pytest.fixture
async def program(cluster):
    program = await BUGS[os.environ["BUG"]](cluster, mended=bool(os.environ.get("MENDED")))
    await cluster.settled()
    return program


def first_node(cluster):
    return cluster.nodes[0].node if cluster.nodes else None


async def test_plain(cluster, program):
    node = first_node(cluster)
    done = {number: await program.act(node, number) for number in program.plain_calls}
    await trio.sleep(program.plain_sleep)
    await program.check(node, done)


# Unlike --swimring-seeds, marks keep the sweep in the one process whose time is limited.
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.swimring_seed(seed)) for seed in range(300)])
async def test_chaos(cluster, program, seed):
    done = await (load_nodes if cluster.nodes else load_programs)(cluster, program)
    await trio.sleep(program.catches_up_in)
    await program.check(first_node(cluster), done)


async def load_nodes(cluster, program):
    async with cluster.load(program.act, rate=RATE) as load:
        await cluster.random_faults(SECONDS)
    await cluster.settled()
    return {record.number: record.value for record in load.records if record.outcome is Outcome.ACKNOWLEDGED}


async def load_programs(cluster, program):
    done = {}

    async def call(number):
        with suppress(*BROKEN):
            done[number] = await program.act(None, number)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.random_faults, SECONDS)
        for number in range(RATE * SECONDS):
            await trio.sleep(random.expovariate(RATE))
            nursery.start_soon(call, number)
    return done
