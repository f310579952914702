"""A call that blocks two nodes spares the others. A task of the test stands in for the threads that report it."""

import pytest
import trio

from swimring import NodesLost, Request, Service
from swimring.node.requests import stall_check
from swimring.swim import STALL_REPORT_INTERVAL, Stalled, checksum_of_key
from swimring.testing import run_simulation
from tests.support.access.access_teams import logged
from tests.support.simulation.settled_cluster import settled_cluster


async def call_a_slow_database(**settings):
    app = Service("shop")
    blocked = []
    recovered = trio.Event()

    @app.on("query", idempotent=True)
    async def query(request: Request) -> str:
        if request.key == "slow" and not recovered.is_set():
            blocked.append(next(one for one in nodes if one.name == request.node.name))
            blocked[-1].pause()
            await recovered.wait()
        return "rows"

    async def report_for_a_minute():
        call = Stalled(service="shop", command="query", key=checksum_of_key("slow"))
        for _ in range(30):
            await trio.sleep(STALL_REPORT_INTERVAL)
            for reporter in [one.node._gossiper.stall_reporter for one in blocked]:
                datagram = reporter.encode(call)
                for address in reporter.receivers():
                    await caller.node._gossiper._datagrams.send(datagram, address)
        assert len(blocked) == 2
        assert [await caller.node.within(1).call(query, f"k{number}") for number in range(9)] == ["rows"] * 9
        recovered.set()
        for one in blocked:
            one.resume()

    async with settled_cluster(4, app, **settings) as (cluster, nodes):
        [caller] = await cluster.start(1, **settings)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_for_a_minute)
            try:
                return await caller.node.within(90).call(query, "slow")
            except NodesLost:
                return "failed"


@pytest.mark.parametrize("settings", [{}, {"secret": "0123456789abcdef" * 4}], ids=["plain", "sealed"])
def test_the_call_waits_at_the_third_node_and_succeeds_when_its_cause_has_passed(seed, settings, caplog):
    assert run_simulation(lambda: call_a_slow_database(**settings), seed=seed) == "rows"
    assert 1 <= len(logged(caplog, "call.deadly")) <= 10


def test_planted_bug_the_refusal_is_not_repeated(monkeypatch):
    monkeypatch.setattr(stall_check, "Overloaded", NodesLost)
    assert run_simulation(call_a_slow_database, seed=0) == "failed"
