"""The report of a test that has timed out names the calls without an answer."""

import re

import pytest
import trio

from swimring import Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from swimring.testing.pytest_plugin.failure_reports import failure_report

pytestmark = pytest.mark.slow

app = Service("app")


async def pump():
    await trio.sleep_forever()


@app.on("hang")
async def hang(request: Request) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pump)


def report_of(test, beside=None):
    """Return the report of ``test``, which times out on n2, without times and line numbers."""

    async def main():
        with pytest.RaisesGroup(trio.TooSlowError, flatten_subgroups=True) as caught:
            async with open_sim_cluster() as cluster:
                await cluster.start(1, app)
                (caller,) = await cluster.start(1, Service("caller"), beside=beside)
                with trio.fail_after(3):
                    await test(caller.node)
        return cluster, caught.value

    cluster, error = run_simulation(main, seed=1)
    report = failure_report(cluster, "pytest", hash_seed_known=True, error=error)
    return re.sub(r",? at [\d.]+ s|(?<=\.py):\d+", "", report)


@pytest.mark.parametrize(("key", "name"), [(None, "app hang"), ("k", "app hang 'k'")])
def test_the_call_that_the_time_out_has_cancelled_is_named_and_no_earlier_one(key, name):
    async def test(node):
        with trio.move_on_after(1):
            await node.call(hang, "earlier")
        await node.call(hang, key)

    report = report_of(test)
    assert report.splitlines()[:3] == [
        "calls without an answer when the test failed:",
        f"    {name} from n2 passed its deadline",
        "",
    ]
    assert "\nnodes: 2, <Trace" in report


def test_the_oldest_open_calls_are_named_with_the_places_of_their_tasks():
    async def call_many(node):
        async with trio.open_nursery() as nursery:
            for key in [None, None, *"abcdefghh"]:
                await trio.sleep(0.2)
                nursery.start_soon(node.call, hang, key)

    report = report_of(lambda _node: pump(), beside=call_many)
    assert report.splitlines()[1:4] == [
        "    app hang from n2 runs on n1 (2 times)",
        "        waits in hang (test_unfinished_calls.py)",
        "        waits in pump (test_unfinished_calls.py)",
    ]
    assert "\n    and 2 more\n" in report
