"""A lease server and its workers, on Trio's sockets. The bug: a worker counts its lease from the answer on."""

# ruff: noqa: TID251 - an ordinary program reads the clock
import contextlib
import time

import pytest
import trio

LEASE = 1.0


async def serve_leases(*, task_status):
    free_at = time.monotonic() + LEASE  # the last life of the server may have granted one

    async def answer(stream):
        nonlocal free_at
        with contextlib.suppress(trio.BrokenResourceError):
            async for _ in stream:
                is_free = time.monotonic() >= free_at
                if is_free:
                    free_at = time.monotonic() + LEASE
                await stream.send_all(b"y" if is_free else b"n")

    await trio.serve_tcp(answer, 7000, task_status=task_status)


async def work(name, held_until, form):
    while True:
        with contextlib.suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream("leases", 7000) as stream:
                await take_turns(stream, name, held_until, form)
        await trio.sleep(0.5)


async def take_turns(stream, name, held_until, form):
    while True:
        asked = time.monotonic()
        await stream.send_all(b"?")
        answer = await stream.receive_some()
        if not answer:
            return
        if answer == b"y":
            held_until[name] = (time.monotonic() if form == "planted" else asked) + LEASE * 0.9
            holders = [one for one, until in held_until.items() if until > time.monotonic()]
            assert len(holders) <= 1
            await trio.sleep(LEASE * 1.5)
        await trio.sleep(0.1)


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_one_worker_at_a_time_has_the_lease(cluster, form):
    held_until = {}
    await cluster.run("leases", serve_leases)
    for name in ("east", "west"):
        await cluster.run(name, work, name, held_until, form)
    await cluster.random_faults(30)
    await trio.sleep(3)
    assert held_until
