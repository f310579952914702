"""The process pool and the other program of "Run blocking work in a handler", on an ordinary day."""

import importlib
import sys

import pytest

from swimring.testing import open_real_cluster
from tests.support.simulation.ordinary_day import Day
from tests.support.suite.page_programs import code_of

ECHO = """
import trio

@app.on("echo", idempotent=True)
async def echo(request: Request, number: int) -> int:
    return int((await trio.run_process(["echo", str(number)], capture_stdout=True)).stdout)
"""


@pytest.fixture
def primes(tmp_path, monkeypatch):
    (tmp_path / "primes_of_the_page.py").write_text(code_of("howto/run-blocking-work.md", "# primes.py") + ECHO)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("primes_of_the_page")
    del sys.modules["primes_of_the_page"]


@pytest.mark.costly
async def test_each_caller_that_waits_gets_the_answer_of_its_own_process(primes, seed):
    async def act(visit):
        if visit.number % 6:  # most visits, because a new process of the pool is costly
            assert await day.node.call(primes.echo, visit.user, visit.number) == visit.number
        else:
            assert await day.node.call(primes.count, visit.user, visit.number) == primes.primes_below(visit.number)

    async with open_real_cluster(seed=seed) as cluster:
        servers = await cluster.start(3, primes.app)
        await cluster.settled()
        day = Day(cluster, servers[0].node, servers)  # that node is the member in the process of the test
        await day.run(act, evening=0)
