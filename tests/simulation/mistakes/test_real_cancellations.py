"""A cancellation that a scope or the simulation has caused is no failure of the program, unlike a stray one."""

import logging

import pytest
import trio

from swimring import Instrument, Request, Service, open_node
from swimring.testing import open_sim_cluster, run_simulation


class Program(Instrument):
    """A handler and a task that wait without end, and may clean up behind a shield. It observes their failures."""

    def __init__(self, *, cleans_up):
        self._cleans_up = cleans_up
        self.app = Service("app")
        self.waits = 0
        self.failures = []

        @self.app.on("wait")
        async def wait(request: Request) -> None:
            await self._wait()

        @self.app.task
        async def task(_node):
            await self._wait()

        self.wait = wait

    async def _wait(self):
        self.waits += 1
        with trio.CancelScope() as clean_up:
            try:
                await trio.sleep_forever()
            finally:
                if self._cleans_up:
                    clean_up.shield = True
                    await trio.sleep(0.01)

    def handler_failed(self, _ns, _cmd, _key, error, **_):
        self.failures.append(error)

    def duty_failed(self, _duty, error):
        self.failures.append(error)


async def test_a_time_limit_and_a_drain_are_no_failures(cluster, caplog):
    program = Program(cleans_up=True)
    [server] = await cluster.start(1, program.app)
    with server.node.observed_by(program):
        with trio.move_on_after(1):
            await server.node.call(program.wait, "key")
        await server.drain()
    assert (program.waits, program.failures) == (2, [])
    assert all(record.levelno < logging.ERROR for record in caplog.records)


@pytest.mark.parametrize("seed", range(40))  # in about one schedule of ten, a task unwinds before its parents
def test_the_end_of_a_simulation_is_no_failure_of_a_process_that_still_runs(seed):
    program = Program(cleans_up=False)  # or the end of their nurseries would cancel them meanwhile

    async def process(network):
        async with open_node(
            program.app, name="own", listen="0.0.0.0:7000", advertise="own:7000", insecure=True,
            instruments=[program], network=network.at("own"), host=network.host("own"),
        ) as node:  # fmt: skip
            await node.cast({"ns": "app", "cmd": "wait", "key": "key"})
            await trio.sleep_forever()

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.run("own", process, cluster.network)
            await trio.sleep(5)

    run_simulation(main, seed=seed)
    assert (program.waits, program.failures) == (2, [])
