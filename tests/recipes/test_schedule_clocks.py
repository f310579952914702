"""Jobs under wall clocks that are set, or that differ between the nodes."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio

from swimring.recipes import Schedule

pytestmark = pytest.mark.slow


def recording(**times):
    """Return a schedule with one job, and the list of how late each run began by the clock of its node."""
    jobs, runs = Schedule("jobs", replicas=1), []

    @jobs.run("poll", **times)
    async def poll(run):
        runs.append(run.node.host.wall_ms() / 1000 - run.due.timestamp())

    return jobs, runs


@pytest.mark.parametrize("ahead", [90, 8 * 3600])
async def test_a_corrected_clock_silences_no_job(cluster, caplog, ahead):
    jobs, runs = recording(every=timedelta(seconds=10))
    (machine,) = await cluster.start(1, jobs)
    with cluster.clock_skew(ahead, machine):
        await trio.sleep(30)
    runs.clear()
    await trio.sleep(60)
    assert len(runs) >= 5
    assert caplog.text.count("by a clock that was ahead") == 1


async def test_the_next_owner_does_not_wait_for_a_clock_that_was_ahead(cluster):
    jobs, runs = recording(every=10)
    (ahead,) = await cluster.start(1, jobs, skew=8 * 3600)
    await trio.sleep(30)
    await cluster.start(1, jobs)
    await ahead.drain()
    runs.clear()
    await trio.sleep(60)
    assert len(runs) >= 5


async def test_a_step_forward_neither_delays_nor_skips_a_run(cluster):
    jobs, runs = recording(every=86_400, missed="skip")
    (machine,) = await cluster.start(1, jobs)
    await trio.sleep(1)
    left = (await jobs.status(machine.node, "poll")).next.timestamp() - machine.node.host.wall_ms() / 1000
    with cluster.clock_skew(left - 30, machine):
        await trio.sleep(40)
        assert runs == [pytest.approx(0, abs=1)]


async def test_a_small_step_back_repeats_no_run(cluster):
    jobs, runs = recording(every=600)
    (machine,) = await cluster.start(1, jobs)
    await trio.sleep(1)
    left = (await jobs.status(machine.node, "poll")).next.timestamp() - machine.node.host.wall_ms() / 1000
    await trio.sleep(left + 1)
    with cluster.clock_skew(-25, machine):
        await trio.sleep(60)
        assert len(runs) == 1
