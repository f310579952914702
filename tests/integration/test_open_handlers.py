"""Handlers and keys that stay open, on three real processes with PostgreSQL."""

from contextlib import asynccontextmanager

import pytest
import trio

from swimring.testing import open_real_cluster
from tests.support.databases.tcp_postgres import tcp_postgres
from tests.support.state.open_handlers import app, put, read, ship, take, write
from tests.support.suite.hanging import HANGS

__all__ = ["tcp_postgres"]

PAUSE = 20


@asynccontextmanager
async def three_nodes(postgres, pause=PAUSE):
    """Yield the cluster, one of its processes, ten keys of that process, and a caller."""
    with trio.fail_after(HANGS + pause):
        async with open_real_cluster(storage=postgres.url()) as cluster:
            owner, other, _ = await cluster.start(3, app, gradual=False)
            await cluster.settled()
            keys = [key for key in map(str, range(200)) if cluster.owner_of(key) is owner][:10]
            yield cluster, owner, keys, other.node


async def test_a_long_poll_and_a_channel_lose_no_confirmed_change_in_a_kill(tcp_postgres):
    taken = []

    async def work():
        taken.append(await node.call(take, queue))

    async with three_nodes(tcp_postgres) as (_, owner, [queue, notes, *_], node):
        async with node.open(write, notes) as channel:
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(work)
                for count, line in enumerate("vwxyz", 1):
                    await channel.send(line)
                    assert await channel.receive() == count
                await node.call(put, queue, [*"abcde"])
            owner.crash()
        assert sorted(taken) == [*"abc"]
        assert await node.call(read, queue) == [*"de"]
        assert await node.call(read, notes) == [*"vwxyz"]


async def test_no_handler_ships_a_parcel_again_after_a_pause(tcp_postgres, tmp_path):
    carrier = tmp_path / "parcels"

    async def ship_all(orders):
        await node.at_once(len(orders)).for_each(orders, lambda order: node.call(ship, order, str(carrier)))

    async with three_nodes(tcp_postgres) as (cluster, owner, orders, node):
        for order in orders:
            await node.call(put, order, ["paid"])
        owner.pause()
        resumes_at = trio.current_time() + PAUSE
        await ship_all(orders[:5])  # their first attempts wait in the socket of the paused process
        await ship_all(orders[5:])
        await trio.sleep_until(resumes_at)
        owner.resume()
        await cluster.settled()
        assert {cluster.owner_of(order) for order in orders} == {owner}
        await ship_all(orders)
    assert sorted(carrier.read_text().split()) == sorted(orders)


@pytest.mark.release
async def test_a_call_in_the_socket_of_a_process_that_stops_for_100_seconds_counts_once(tcp_postgres):
    async with three_nodes(tcp_postgres, pause=100) as (cluster, owner, [warm, *wallets], node):
        await node.call(put, warm, [])  # opens the connection
        owner.pause()
        resumes_at = trio.current_time() + 100
        await node.at_once(len(wallets)).for_each(wallets, lambda wallet: node.call(put, wallet, ["coin"]))
        await trio.sleep_until(resumes_at)
        for wallet in wallets:  # with the write of another caller, the key forgets the first answer
            await node.repeated_as("another caller").call(put, wallet, ["later"])
        owner.resume()
        await cluster.settled()
        await trio.sleep(5)
        assert [await node.call(read, wallet) for wallet in wallets] == [["coin", "later"]] * len(wallets)
