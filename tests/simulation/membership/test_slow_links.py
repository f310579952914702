"""A connection that makes progress stays open, and its ends stay alive, however slow the link is."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from swimring import CallError, Request, Service, Status
from swimring.client import connect
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.slow

app = Service("files")
RATE = 12_000
SIZE = 500_000
"""Bytes that take 42 s at `RATE`: longer than silence and a suspicion of any profile."""


@app.on("swap")
async def swap(request: Request, data: bytes, size: int) -> bytes:
    return bytes(size)


@app.on("pieces")
async def pieces(request: Request, size: int) -> AsyncIterator[bytes]:
    for _ in range(SIZE // size):
        yield bytes(size)


@app.on("ticks")
async def ticks(request: Request) -> AsyncIterator[int]:
    while True:
        yield 1
        await trio.sleep(0.2)


@pytest.mark.parametrize(("profile", "count"), [("local", 2), ("wan", 2), ("lan", 3)])
@pytest.mark.parametrize(("up", "down"), [(SIZE, 0), (0, SIZE)], ids=["argument", "result"])
async def test_a_large_message_crosses_a_slow_link(cluster, profile, count, up, down):
    near, far, *_ = await cluster.start(count, app, profile=profile)  # a third node keeps the two from suspicion
    await cluster.settled()
    with cluster.bandwidth(RATE), trio.fail_after(60):
        assert await near.node.peer(far.name).call(swap, None, bytes(up), down) == bytes(down)
    await cluster.settled()


@pytest.mark.parametrize("size", [200, 100_000])
async def test_a_stream_crosses_a_slow_link(cluster, size):
    near, far = await cluster.start(2, app)
    await cluster.settled()
    with cluster.bandwidth(RATE), trio.fail_after(60):
        async with near.node.peer(far.name).open(pieces, None, size) as items:
            assert sum([len(piece) async for piece in items]) == SIZE


@pytest.mark.parametrize(("up", "down"), [(SIZE, 0), (0, SIZE)], ids=["argument", "result"])
async def test_the_large_message_of_a_client_crosses_a_slow_link(cluster, up, down):
    (node,) = await cluster.start(1, app)
    async with connect(str(node.node.me.address)) as client:
        with cluster.bandwidth(RATE), trio.fail_after(60):
            assert await client.call(swap, "k", bytes(up), down) == bytes(down)


async def test_a_machine_that_is_lost_amid_a_slow_message_is_declared_dead_as_soon_as_any(cluster):
    near, far = await cluster.start(2, app)
    await cluster.settled()

    async def lose_machine():
        await trio.sleep(20)
        far.freeze()

    with cluster.bandwidth(RATE), trio.fail_after(20 + near.node.failover_within):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lose_machine)
            with pytest.raises(CallError, match="is dead"):
                await near.node.peer(far.name).call(swap, None, b"", SIZE)
    assert [member.status for member in near.node.members if member.name == far.name] == [Status.DEAD]


async def test_a_member_that_receives_nothing_is_not_kept_alive_by_its_small_messages(cluster):
    deaf, *others = await cluster.start(5, app, profile="local")  # the more suspects, the later it gives them up itself
    await cluster.settled()
    async with others[0].node.peer(deaf.name).open(ticks, None) as items:
        await anext(aiter(items))
        with cluster.one_way(others, deaf), trio.fail_after(10):  # the silence of a connection takes 15 s
            with pytest.raises(CallError, match="is dead"):
                async for _ in items:
                    pass


# ---------------------------------------------------------------------------------------------------- in a tunnel


@asynccontextmanager
async def tunnel_of_three(cluster, **settings):
    """Yield the dialler, the relay and the target. A fourth node would carry their probes and refutations."""
    a, relay, b = await cluster.start(3, app, **settings)
    await cluster.settled()
    with cluster.break_link(a, b):
        with trio.fail_after(30):
            while True:
                with suppress(CallError):  # the first call may take the connection that the broken link has silenced
                    await a.node.peer(b.name).call(swap, None, b"", 0)
                    break
                await trio.sleep(0.5)
        await trio.sleep(5)  # both may have dialled, and one of the two tunnels ends
        yield (a, relay, b) if a.node.statistics().calls.relayed else (b, relay, a)


def status_of(node, *, at):
    (status,) = (member.status for member in at.node.members if member.name == node.name)
    return status


@pytest.mark.parametrize(
    ("slow", "callers", "up", "down"),
    all_but_first(
        pytest.mark.release,
        [
            pytest.param("relay", 1, SIZE, 0, id="argument"),
            pytest.param("relay", 1, 0, SIZE, id="result"),
            pytest.param("target", 1, SIZE, 0, id="argument, slow behind the relay"),
            pytest.param("dialler", 1, 0, SIZE, id="result, slow behind the relay"),
            pytest.param("relay", 1, SIZE // 2, SIZE // 2, id="both"),
            pytest.param("relay", 250, 0, SIZE // 250, id="small results"),
        ],
    ),
)
async def test_a_transfer_fills_a_slow_link_in_a_tunnel_and_no_node_is_declared_dead(cluster, slow, callers, up, down):
    async def call():
        assert await dialler.node.peer(target.name).call(swap, None, bytes(up), down) == bytes(down)

    async with tunnel_of_three(cluster, profile="local") as (dialler, relay, target):
        slow_node = {"dialler": dialler, "relay": relay, "target": target}[slow]
        with cluster.bandwidth(RATE, slow_node), trio.fail_after(1.25 * SIZE / RATE):
            async with trio.open_nursery() as nursery:
                for _ in range(callers):
                    nursery.start_soon(call)
                await trio.sleep(20)
                with trio.fail_after(2):  # the relay's own calls share both links
                    await relay.node.peer(target.name).call(swap, None, b"", 0)
                    await relay.node.peer(dialler.name).call(swap, None, b"", 0)
    await cluster.settled()


async def test_a_target_that_is_lost_amid_a_slow_transfer_in_a_tunnel_is_declared_dead_as_soon_as_any(cluster):
    async def fetch():
        with pytest.raises(CallError, match="is dead"):
            await dialler.node.peer(target.name).call(swap, None, b"", SIZE)

    async with tunnel_of_three(cluster) as (dialler, relay, target), trio.open_nursery() as nursery:
        with cluster.bandwidth(RATE, dialler):  # without pacing, its bytes would wait at the relay, and arrive for long
            nursery.start_soon(fetch)
            await trio.sleep(10)
            target.freeze()
            await trio.sleep(relay.node.failover_within)
            assert status_of(target, at=relay) is status_of(target, at=dialler) is Status.DEAD


async def test_a_target_that_drains_delivers_the_rest_of_a_result_in_a_tunnel(cluster):
    async def fetch():
        assert await dialler.node.peer(target.name).call(swap, None, b"", 20_000) == bytes(20_000)

    async with tunnel_of_three(cluster) as (dialler, _, target):
        with cluster.bandwidth(RATE):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fetch)
                await trio.sleep(0.1)
                await target.drain()
