"""A server that grants a lease, and its workers. The bug: the server ends a lease by its wall clock."""

# ruff: noqa: TID251 - an ordinary program reads the clock
import contextlib
import time

import pytest
import trio

LEASE = 2.0


async def serve_leases(now, *, task_status):
    free_at = now() + LEASE  # the last life of the server may have granted one
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own:
        await own.bind(("", 7000))
        task_status.started()
        while True:
            _, worker = await own.recvfrom(1)
            if now() >= free_at:
                free_at = now() + LEASE
                await own.sendto(b"y", worker)


async def work(name, held_until):
    while True:
        asked = trio.current_time()
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own, contextlib.suppress(trio.TooSlowError):
            await own.sendto(b"?", ("leases", 7000))
            with trio.fail_after(1):
                await own.recv(1)
            held_until[name] = asked + LEASE * 0.9
            holders = [one for one, until in held_until.items() if until > trio.current_time()]
            assert len(holders) <= 1
            await trio.sleep(LEASE * 1.5)


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_a_lease_lasts_whatever_the_wall_clock_shows(cluster, form):
    held_until = {}
    await cluster.run("leases", serve_leases, time.time if form == "planted" else time.monotonic)
    for name in ("east", "west"):
        await cluster.run(name, work, name, held_until)
    await cluster.random_faults(30)
    await trio.sleep(3)
    assert held_until
