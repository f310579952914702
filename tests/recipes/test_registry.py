"""The registry, as its users see it: announced addresses, tags, and checks that fail."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring import ConfigError, LocalProtocolError, NodeClosed
from swimring.recipes import Instance, Registry
from tests.support.simulation.simulated_nodes import PORT, node_at, simulated

if TYPE_CHECKING:
    from swimring import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

registry = Registry("registry")
FIRST, SECOND = "10.0.0.5:5432", "10.0.0.6:5432"


async def found(node: Node, name: str, **tags: str) -> list[str]:
    """Return the addresses of the instances."""
    return sorted(instance.address for instance in await registry.find(node, name, **tags))


@simulated
async def test_an_address_is_found_by_its_tags_as_long_as_its_block_runs(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", registry) as node, node_at(network, "b", join=[f"a:{PORT}"]) as member:
        async with registry.announce(node, "db", FIRST, tags={"role": "primary", "zone": "x"}):
            async with registry.announce(member, "db", SECOND, tags={"role": "replica", "zone": "x"}):
                assert await found(member, "db", zone="x") == [FIRST, SECOND]
                assert await found(node, "db", zone="x", role="replica") == [SECOND]
                assert await found(node, "db", zone="y") == await found(node, "cache") == []
                answer = await node.request(
                    {"ns": "registry", "cmd": "find", "name": "db", "tags": {"role": "primary"}}
                )
                assert [one["address"] for one in answer] == [FIRST]
            assert await found(node, "db") == [FIRST]
        assert await found(node, "db") == []


@simulated
async def test_an_instance_is_withdrawn_after_three_failures_and_returns_after_a_success(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    outcomes = iter(["ok", "failed", "failed", "ok", "failed", "hangs", "false", "failed", "ok", "failed"])
    seen = []

    async def check() -> bool | None:
        seen.append(await found(node, "db") == [FIRST])
        match next(outcomes, "end"):
            case "false":
                return False
            case "failed":
                raise ConnectionError("the database does not answer")
            case "hangs":
                await trio.sleep_forever()
            case "end":
                ended.set()
        return None

    ended = trio.Event()
    async with node_at(network, "a", registry) as node, registry.announce(node, "db", FIRST, check=check):
        async with registry.watch(node, "db") as changes:
            assert (await anext(changes)).present == {FIRST: Instance(FIRST)}
            assert (await anext(changes)).present == {FIRST: Instance(FIRST, is_withdrawn=True)}
            assert (await anext(changes)).present == {FIRST: Instance(FIRST)}
        await ended.wait()
    assert seen == [True] * 7 + [False] * 2 + [True] * 2
    events = [record.__dict__["event"] for record in caplog.records if record.name == "swimring.recipes"]
    assert events == ["registry.withdrawn"]  # its return is logged at INFO


@simulated
async def test_a_check_that_cannot_be_cancelled_fails_while_it_runs(network: SimulatedNetwork) -> None:
    async def check() -> None:
        nonlocal checks
        checks += 1
        if checks == 1:
            with trio.CancelScope(shield=True):  # as a thread that waits for a socket
                await trio.sleep(18)

    checks = 0
    async with node_at(network, "a", registry) as node, registry.announce(node, "db", FIRST, check=check):
        await trio.sleep(14)
        assert await found(node, "db") == [FIRST]
        await trio.sleep(2)
        assert await found(node, "db") == []
        await trio.sleep(4)
        assert await found(node, "db") == [FIRST]


@simulated
async def test_a_check_that_fails_while_it_is_cancelled_only_withdraws_the_address(network: SimulatedNetwork) -> None:
    async def query() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ConnectionError("the connection is broken")

    async def check() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(query)
            nursery.start_soon(trio.sleep_forever)

    async with node_at(network, "a", registry) as node, registry.announce(node, "db", FIRST, check=check):
        await trio.sleep(16)
        assert await found(node, "db") == []


async def fail() -> None:
    raise ConnectionError


@simulated
async def test_wrong_arguments_are_errors(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", registry) as node:
        for name, address, error in (
            ("db/#", FIRST, "a place has no"),
            ("", FIRST, "1 to 1024 characters"),
            ("db", "", "1 to 1024 characters"),
            ("db", 5432, "address must be text"),
        ):
            with pytest.raises(ValueError, match=error):
                async with registry.announce(node, name, address):  # type: ignore[arg-type]
                    raise AssertionError("this never runs")
        with pytest.raises(ConfigError, match="every"):
            async with registry.announce(node, "db", FIRST, check=fail, every=0):
                raise AssertionError("this never runs")
        with pytest.raises(ConfigError, match="an async function"):
            async with registry.announce(node, "db", FIRST, check="ping"):  # type: ignore[arg-type]
                raise AssertionError("this never runs")
        with pytest.raises(LocalProtocolError, match=r"tags.port: found int 5432"):
            async with registry.announce(node, "db", FIRST, tags={"port": 5432}):  # type: ignore[dict-item]
                raise AssertionError("this never runs")
        with pytest.raises(LocalProtocolError, match=r"tags.port: found int 5432"):
            await registry.find(node, "db", port=5432)  # type: ignore[arg-type]


@simulated
async def test_a_block_raises_its_own_error_or_the_end_of_its_node(network: SimulatedNetwork) -> None:
    leaves = trio.Event()

    async def live(*, task_status: trio.TaskStatus[Node]) -> None:
        async with node_at(network, "a", registry) as node:
            task_status.started(node)
            await leaves.wait()

    async with trio.open_nursery() as nursery:
        node = await nursery.start(live)
        with pytest.raises(ZeroDivisionError):
            async with registry.announce(node, "db", FIRST, check=fail):
                _ = 1 / 0
        with pytest.raises(NodeClosed):
            async with registry.announce(node, "db", FIRST, check=fail, every=0.1):
                leaves.set()
                await trio.sleep_forever()
