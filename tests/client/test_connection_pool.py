"""The connections of a client: bounded, shared, paused after a failure, and ended when the other side is silent."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import anyio
import pytest

from swimring._internal.error_codes import ErrorCode, code_of
from swimring.calls import OutgoingCall, outgoing
from swimring.client.connection_pool import ConnectionPool
from swimring.errors import ConnectionLost, Unreachable
from swimring.identity import Address, NodeId
from swimring.mux import GoAwayCode, Limits
from tests.support.calls.minimal_nodes import Heard, tiny_cluster
from tests.support.suite.hanging import HANGS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.client.connection import Connection
    from swimring.swim import Member

pytestmark = [pytest.mark.slow, pytest.mark.anyio]


def ask() -> OutgoingCall:
    return outgoing({"ns": "hello", "cmd": "greet", "key": "k"})


@asynccontextmanager
async def open_connections(limits: Limits | None = None) -> AsyncIterator[ConnectionPool]:
    async with anyio.create_task_group() as tasks:
        pool = ConnectionPool(tasks, me=NodeId("client-1", 0), limits=limits or Limits(), rng=random.Random(1))
        pool.settle_on("hello")
        try:
            yield pool
        finally:
            pool.close()
            tasks.cancel_scope.cancel()


async def test_all_calls_to_a_node_share_one_dial() -> None:
    got: list[Connection] = []
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")

        async def get() -> None:
            got.append(await pool.to(node.member))

        async with anyio.create_task_group() as tasks:
            for _ in range(10):
                tasks.start_soon(get)
        assert len(set(map(id, got))) == 1
        assert len(node.hellos) == 1


async def test_a_caller_that_gives_up_does_not_stop_the_dial_for_the_others() -> None:
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")
        with anyio.CancelScope() as scope:
            scope.cancel()
            await pool.to(node.member)
        assert (await pool.to(node.member)).usable
        assert len(node.hellos) == 1


async def test_after_a_failed_dial_the_next_one_waits_for_its_pause() -> None:
    async with tiny_cluster() as cluster, open_connections(Limits(redial_after=60, redial_at_most=60)) as pool:
        node = await cluster.start("a")
        await node.kill()
        with pytest.raises(Unreachable, match="connection refused") as first:
            await pool.to(node.member)
        with pytest.raises(Unreachable, match="a moment ago") as second:
            await pool.to(node.member)
        for error in (first.value, second.value):
            assert error.retry_after is not None
            assert 29 < error.retry_after <= 60
        moved = await cluster.start("a")
        assert (await pool.to(moved.member)).usable, "another address is another try"


async def test_a_member_with_an_invalid_host_name_ends_no_other_call() -> None:
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")
        with pytest.raises(Unreachable, match="no such host"):
            await pool.to(replace(node.member, name="b", address=Address("ä_b", 1)))
        assert (await pool.to(node.member)).usable


async def test_another_node_at_the_address_of_a_member_is_not_that_member() -> None:
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")
        with pytest.raises(Unreachable, match="found a there"):
            await pool.to(replace(node.member, name="b"))


async def test_an_earlier_generation_at_the_address_of_a_member_is_not_that_member() -> None:
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")
        with pytest.raises(Unreachable, match="earlier generation"):
            await pool.to(replace(node.member, generation=2))


async def test_the_refusal_of_a_node_of_another_cluster_has_its_reason() -> None:
    async with tiny_cluster("other") as cluster, open_connections() as pool:
        node = await cluster.start("a")
        with pytest.raises(Unreachable, match="refused by the peer: client-1 belongs to another cluster") as caught:
            await pool.to(node.member)
        assert code_of(caught.value) is ErrorCode.HELLO_REFUSED


async def test_a_client_opens_no_more_connections_than_its_limit() -> None:
    async with tiny_cluster() as cluster, open_connections(Limits(dials=2)) as pool:
        members: list[Member] = [(await cluster.start(name)).member for name in "abc"]
        first = await pool.to(members[0])
        await pool.to(members[1])
        with pytest.raises(Unreachable, match="all the connections"):
            await pool.to(members[2])
        first.close("test")
        with anyio.fail_after(HANGS):
            while len(pool) > 1:  # asyncio cancels task after task
                await anyio.wait_all_tasks_blocked()
        assert (await pool.to(members[2])).usable


async def test_a_node_that_falls_silent_loses_its_connection_and_the_calls_on_it() -> None:
    async def freeze(heard: Heard) -> object:
        heard.node.freeze()
        await anyio.sleep_forever()
        raise AssertionError

    async with tiny_cluster() as cluster, open_connections(Limits(idle_interval=0.05, idle_patience=0.05)) as pool:
        node = await cluster.start("a", handler=freeze)
        link = await pool.to(node.member)
        with pytest.raises(ConnectionLost, match=r"silent for 0\.1 s"):
            await link.outbound.request(ask())
        assert not link.usable
        assert "silent" in repr(link)


@pytest.mark.slow
async def test_an_idle_connection_is_kept_alive_by_pings() -> None:
    async with tiny_cluster() as cluster, open_connections(Limits(idle_interval=0.02, idle_patience=0.1)) as pool:
        node = await cluster.start("a")
        link = await pool.to(node.member)
        with anyio.move_on_after(0.3):
            await anyio.sleep_forever()
        assert link.usable
        assert await link.outbound.request(ask()) == "a"


async def test_a_node_that_sends_malformed_frames_gets_the_reason_before_the_connection_ends() -> None:
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")
        link = await pool.to(node.member)
        await node.send_nonsense()
        await node.wait_unconnected()
        assert node.farewells[-1] == (GoAwayCode.PROTOCOL, link.reason)


async def test_an_answer_that_cannot_be_decoded_ends_the_connection() -> None:
    async with tiny_cluster() as cluster, open_connections() as pool:
        node = await cluster.start("a")
        node.raw_reply = b"\xff"
        link = await pool.to(node.member)
        with pytest.raises(ConnectionLost, match="malformed"):
            await link.outbound.request(ask())
        assert not link.usable
        await node.wait_unconnected()
        code, reason = node.farewells[-1]
        assert code == GoAwayCode.PROTOCOL
        assert "MessagePack" in reason
