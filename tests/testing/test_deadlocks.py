"""A simulation that would never end fails, with its seed and the places at which its tasks wait."""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest
import trio

from swimring.errors import ConfigError
from swimring.testing import Deadlock, allow, open_sim_cluster, run_simulation
from swimring.testing.world.runtime import watchdog

pytestmark = pytest.mark.slow


def deadlock_of(main, **options):
    with pytest.raises(Deadlock) as failure:
        run_simulation(main, seed=7, **options)
    assert "seed=7" in failure.value.__notes__[-1]
    return failure.value


async def wait_for_nothing():
    await trio.Event().wait()


def test_programs_that_wait_for_each_other_fail_at_once_with_their_lines():
    async def server(stream):
        await stream.receive_some()

    async def client():
        await (await trio.open_tcp_stream("server", 80)).receive_some()

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.run("server", trio.serve_tcp, server, 80)
            await (await cluster.run("client", client)).wait()

    error = deadlock_of(main)
    assert error.at < 1
    assert error.waits[0].endswith("main, awaits SimProcess.wait (the test)")
    for function in (server, client):
        place = f"{__file__}:{function.__code__.co_firstlineno + 1}, in {function.__qualname__}"
        assert f"{place}, awaits SocketStream.receive_some ({function.__name__})" in str(error)


def test_shields_and_paused_processes_do_not_keep_a_deadlock_from_failing():
    async def main():
        async with open_sim_cluster() as cluster:
            (await cluster.run("paused", wait_for_nothing)).pause()
            with trio.CancelScope(shield=True):
                await wait_for_nothing()

    assert "(the test, paused)" in deadlock_of(main).waits[0]


def test_a_test_with_running_nodes_fails_at_its_time_limit():
    async def main():
        async with open_sim_cluster(time_limit=20) as cluster:
            await cluster.start(2)
            await wait_for_nothing()

    error = deadlock_of(main)
    assert 19 <= error.at <= 20
    assert "wait_for_nothing" in error.waits[0]
    assert any("n1, n2" in line for line in error.waits)


@pytest.mark.slow
def test_the_default_limit_counts_busy_seconds_only():
    async def poll():
        while True:  # noqa: ASYNC110 - it is the hang
            await trio.sleep(1)

    async def sleep_long():
        async with open_sim_cluster(skip_time=False):
            await trio.sleep(watchdog.BUSY_SECONDS + 60)
        await trio.sleep(10**9)

    assert deadlock_of(poll).at == pytest.approx(watchdog.BUSY_SECONDS, abs=2)
    run_simulation(sleep_long, seed=1)
    assert deadlock_of(sleep_long, time_limit=100).at <= 100
    with pytest.raises(ConfigError, match="time_limit"):
        run_simulation(sleep_long, seed=1, time_limit=0)


def test_tasks_that_spin_without_time_passing_fail(monkeypatch):
    async def spin():
        while True:
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr(watchdog, "ITERATIONS_AT_ONE_MOMENT", 1000)
    assert "virtual time stalls" in str(deadlock_of(spin))


def test_waiting_for_a_callback_or_an_allowed_thread_is_no_deadlock():
    async def main():
        token, called, done = trio.lowlevel.current_trio_token(), trio.Event(), trio.Event()
        token.run_sync_soon(called.set)
        await called.wait()
        with allow("a real thread wakes the test"):
            (thread := threading.Timer(0.05, token.run_sync_soon, [done.set])).start()
        await done.wait()
        return thread

    run_simulation(main, seed=1).join()


NEVER_ENDING = """
import contextlib, logging, trio
from swimring.testing import Deadlock, open_simulated_network, run_simulation

async def ignore_cancellation():
    while True:
        with trio.CancelScope(shield=True), contextlib.suppress(trio.Cancelled):
            await trio.sleep_forever()

async def in_the_test():
    async with open_simulated_network():
        await ignore_cancellation()

async def in_a_killed_process():
    async with open_simulated_network() as network:
        await network.run("db", ignore_cancellation)

failures = []  # they keep the abandoned tasks alive, as the reports of pytest do
for main in (in_the_test, in_a_killed_process):
    try:
        run_simulation(main, seed=1)
    except Deadlock as failure:
        failures.append(failure)
run_simulation(trio.sleep, 1, seed=1)
print(len(failures), logging.root.manager.disable)
"""


@pytest.mark.slow
def test_tasks_that_no_cancellation_ends_leave_nothing_to_later_simulations():
    # In a process of its own, since the garbage collector complains of abandoned tasks.
    ended = subprocess.run([sys.executable, "-c", NEVER_ENDING], capture_output=True, text=True, check=False)
    assert ended.stdout == "2 0\n", ended.stderr
