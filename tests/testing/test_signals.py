"""SIGTERM for simulated programs."""

import signal

import anyio
import pytest
import trio
from trio import open_signal_receiver

from swimring import ConfigError, open_node
from swimring.testing import FaultStep, SimProcess, open_sim_cluster, run_simulation
from swimring.testing.failures.repeated_runs import StepRecorder

pytestmark = pytest.mark.slow


async def until_sigterm(log, receive=open_signal_receiver, takes=2):
    with receive(signal.SIGINT, signal.SIGTERM) as signals:
        log.append(signal.getsignal(signal.SIGTERM))
        log.append(await anext(signals))
        await trio.sleep(takes)
        log.append("closed")


@pytest.mark.parametrize("receive", [open_signal_receiver, anyio.open_signal_receiver])
async def test_a_program_gets_the_signal_of_its_own_host_and_installs_no_real_handler(cluster, receive):
    real, one, other = signal.getsignal(signal.SIGTERM), [], []
    process = await cluster.run("one", until_sigterm, one, receive)
    await cluster.run("other", until_sigterm, other, receive)
    await trio.sleep(1)
    await process.drain()
    assert (one, other, process.running, trio.current_time()) == ([real, signal.SIGTERM, "closed"], [real], False, 3)
    with pytest.raises(ConfigError, match="not running"):
        await process.drain()


async def test_a_node_in_a_program_leaves_when_it_is_asked_to_stop(cluster):
    async def program(task_status):
        machine = {"network": cluster.network.at("host"), "host": cluster.network.host("host")}
        async with open_node(cluster="own", listen="host:7979", insecure=True, **machine) as node:
            task_status.started()
            await node.wait_stop_asked()
        return "left"

    process = await cluster.run("host", program)
    await trio.sleep(1)
    await process.drain()
    assert await process.wait() == "left"


@pytest.mark.parametrize("kind", ["drain", "replace"])
async def test_the_steps_of_a_plan_send_the_signal(cluster, kind):
    process = await cluster.run("one", until_sigterm, log := [])
    await cluster.run_faults([FaultStep(1, kind, ("one",), 1)])
    assert "closed" in log
    assert process.running


async def test_a_program_that_takes_too_long_is_killed_after_30_seconds(cluster):
    process = await cluster.run("one", until_sigterm, log := [], open_signal_receiver, 31)
    await trio.sleep(1)
    await process.drain()
    assert (trio.current_time(), log[-1]) == (31, signal.SIGTERM)
    texts = [one.text for one in cluster.history.faults]
    assert texts == ["drain one", "one has not ended 30 s after SIGTERM", "one killed"]


async def test_a_signal_that_a_closed_receiver_has_not_read_kills(cluster):
    async def program():
        with trio.open_signal_receiver(signal.SIGTERM):
            await trio.sleep(2)
        await trio.sleep_forever()

    process = await cluster.run("one", program)
    await trio.sleep(1)
    await process.drain()
    assert (trio.current_time(), cluster.history.faults[-1].text) == (2, "one killed")


def test_an_error_in_the_shutdown_fails_the_test():
    async def main():
        async with open_sim_cluster() as cluster:
            process = await cluster.run("one", until_sigterm, [], open_signal_receiver, -1)
            await trio.sleep(1)
            await process.drain()

    with pytest.RaisesGroup(ValueError, flatten_subgroups=True):
        run_simulation(main, seed=0)


def test_without_a_receiver_for_sigterm_a_drain_is_exactly_a_crash(monkeypatch):
    async def program():
        with trio.open_signal_receiver(signal.SIGHUP):
            await trio.sleep_forever()

    async def main():
        async with open_sim_cluster() as cluster:
            trio.lowlevel.add_instrument(StepRecorder(steps := []))
            await cluster.run("one", program)
            await cluster.random_faults(20, kinds=["drain", "replace"])
            return steps, cluster.history.faults, cluster.network.core.rng.getstate()

    async def crash(self):
        self.crash()

    async def yield_and_crash(self):
        await trio.lowlevel.checkpoint()
        self.crash()

    runs = []
    for drain in (SimProcess.drain, crash, yield_and_crash):
        monkeypatch.setattr(SimProcess, "drain", drain)
        runs.append(run_simulation(main, seed=0))
    assert runs[0] == runs[1] != runs[2]


async def test_a_cluster_without_nodes_draws_no_drain_by_default(cluster):
    await cluster.run("one", until_sigterm, [])
    assert "drain" not in {step.fault for step in await cluster.random_faults(600)}


async def test_the_test_itself_keeps_the_signals_of_the_real_process(cluster):
    real = signal.getsignal(signal.SIGUSR1)
    with trio.open_signal_receiver(signal.SIGUSR1):
        assert signal.getsignal(signal.SIGUSR1) is not real
