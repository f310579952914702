"""Real nodes and clients of releases that read no manifests, beside nodes with ``large_metadata``."""

import signal
import sys
from contextlib import AsyncExitStack
from itertools import product

import pytest

from swimring import ConfigError, Service, open_node
from swimring.client import connect
from tests.compatibility.conftest import RELEASES, ROOT, extract
from tests.support.releases import many_services
from tests.support.system.firewalls import open_machines, why_no_firewalls
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started

RELEASE_0_11 = "8c9b03a0"
NOWHERE = "127.0.0.1:1"
FULL = 492
"""A tag of this length leaves no space for the level."""
NODE = """
import sys, trio
from swimring import Service, open_node

async def main(seed, padding, *later):
    tags = {"a": "x" * int(padding)}
    async with open_node(Service("shop"), name="old", listen="127.0.0.1:0", join=[seed], tags=tags) as node:
        print("serves", node.me.address, flush=True)
        if later:
            await node.join(later)
        await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""
CLIENT = """
import sys, trio
from swimring.client import connect

async def main():
    async with connect(sys.argv[1]):
        pass

trio.run(main)
"""


@pytest.fixture(scope="module", params=[RELEASE_0_11, pytest.param(RELEASES[1], marks=pytest.mark.release)])
def run_old(request, tmp_path_factory):
    source = extract(request.param, tmp_path_factory.mktemp("release"), "swimring")
    environ = {**environment(), "PYTHONPATH": str(source)}
    return lambda *arguments: started(*map(str, arguments), command=(sys.executable, "-c"), cwd=source, environ=environ)


def open_shop(seed, **settings):
    return open_node(Service("shop"), listen="127.0.0.1:0", join=[seed], profile="lan", **settings)


def peers_in(caplog, event):
    return {record.peer for record in caplog.records if getattr(record, "event", "") == event}


async def test_an_old_node_stops_before_it_serves_although_its_seed_lacks_the_setting(run_old, caplog):
    async with (
        open_shop(NOWHERE, large_metadata=True) as large,
        open_shop(large.me.address) as plain,
        run_old(NODE, plain.me.address, 0) as old,
    ):
        assert await old.wait_ended() == 1
    assert "Evicted" in old.said
    assert "serves" not in old.said
    assert peers_in(caplog, "member.evicted") == {"old"}


async def test_an_old_node_that_has_started_alone_stops_when_it_dials(run_old):
    async with open_shop(NOWHERE, large_metadata=True) as large, run_old(NODE, NOWHERE, 0, large.me.address) as old:
        assert await old.wait_ended() == 1
    assert "serves" in old.said
    assert "Evicted" in old.said


@pytest.mark.parametrize("padding", [0, FULL])
async def test_an_old_node_keeps_a_starting_node_out_and_is_evicted_by_a_running_one(run_old, padding, caplog):
    async with run_old(NODE, NOWHERE, padding) as old:
        address = (await old.wait_line("serves")).split()[1]
        with pytest.raises(ConfigError, match=r"large_metadata.*old runs a release before"):
            async with open_shop(address, large_metadata=True):
                pass
        assert not peers_in(caplog, "member.evicted")
        async with open_shop(NOWHERE, large_metadata=True) as large:
            assert await large.join([address]) == 1
            assert await old.wait_ended() == 1
    assert "Evicted" in old.said


async def test_a_seed_that_restarts_alone_with_the_setting_stops_in_place_of_its_old_cluster(run_old, caplog):
    def open_seed(**settings):
        return open_node(Service("shop"), listen=address, join=[NOWHERE], **settings)

    address = f"127.0.0.1:{free_port()}"
    async with run_old(NODE, address, 0) as old:
        async with open_seed(name="seed") as seed:
            await seed.join([(await old.wait_line("serves")).split()[1]])
        with pytest.raises(ConfigError, match="old runs a release before"):
            async with open_seed(name="renamed", large_metadata=True):
                await old.wait_ended()
    assert not peers_in(caplog, "member.evicted")


async def test_only_an_old_client_is_logged_by_name(run_old, caplog):
    async with open_shop(NOWHERE, large_metadata=True) as large:
        async with connect(str(large.me.address)) as mesh:
            assert mesh.members[0].metadata.services == ("shop",)
        assert not peers_in(caplog, "client.outdated")
        async with run_old(CLIENT, large.me.address) as client:
            assert await client.wait_ended() == 0
    (name,) = peers_in(caplog, "client.outdated")
    assert name.startswith("client-")


@pytest.mark.parametrize(("many", "rolled"), [(40, 2), pytest.param(200, 3, marks=pytest.mark.release)])
@pytest.mark.timeout(900)
async def test_a_client_gets_right_answers_in_the_rolls_to_many_services_and_back(tmp_path, many, rolled):
    """The faults always meet three nodes, and the rolls have ``rolled`` of them."""
    if (reason := why_no_firewalls()) is not None:
        pytest.skip(reason)
    old = extract(RELEASE_0_11, tmp_path / "release", "swimring")
    stages = [(old, 10), (ROOT, 10), (ROOT, 10, "--large-metadata"), (ROOT, many, "--large-metadata")]
    nodes = {}

    def run(machine, source, count, *arguments):
        environ = {**environment(), "PYTHONPATH": str(source), "SERVICES": str(count)}
        process = started(*arguments, command=[sys.executable], prefix=machine.prefix, cwd=tmp_path, environ=environ)
        return stack.enter_async_context(process)

    async def start(number, source, count, *options):
        options += ("--name", f"n{number}", "--listen", seeds[number], "--insecure", "--admin", "off")
        options += ("--profile", "lan", "--storage", "shop.sqlite", *(f"--join={seed}" for seed in seeds))
        program = f"{many_services.__file__}:services"
        nodes[number] = await run(machines[number], source, count, "-m", "swimring", "run", program, *options)
        await nodes[number].wait_address()

    async def wait_rounds():
        """Wait for the current round, and then for one with each key."""
        wanted = client.said.count("right answers\n") + 1 + len(many_services.KEYS)
        while client.said.count("right answers\n") < wanted:
            await client.wait_more()

    async def stop(number):
        nodes[number].signal(signal.SIGTERM)
        assert await nodes[number].wait_ended() == 0, nodes[number].said

    async def restart(number, stage):
        await stop(number)
        await start(number, *stage)
        await wait_rounds()

    def call(count):
        (tmp_path / "next").write_text(str(count))
        (tmp_path / "next").replace(tmp_path / "called")

    async with AsyncExitStack() as stack:
        *machines, outside = stack.enter_context(open_machines(4))
        seeds = [f"{machine.host}:7979" for machine in machines]
        for number in range(rolled):
            await start(number, *stages[0])
        call(10)
        client = await run(outside, ROOT, many, many_services.__file__, *seeds)
        await wait_rounds()
        for stage, number in product(stages[1:], range(rolled)):
            await restart(number, stage)
        for number in range(rolled, 3):
            await start(number, *stages[-1])
        call(many)
        await wait_rounds()

        nodes[1].signal(signal.SIGKILL)
        await wait_rounds()
        await start(1, *stages[-1])

        machines[0].block(machines[1], "drop")
        await wait_rounds()
        (tmp_path / "n0.sick").touch()
        await nodes[0].wait_said("has withdrawn")
        await wait_rounds()
        (tmp_path / "n0.sick").unlink()
        machines[0].unblock()

        call(10)
        await wait_rounds()
        for number in range(rolled, 3):
            await stop(number)
        for stage, number in product(reversed(stages[:-1]), range(rolled)):
            await restart(number, stage)
