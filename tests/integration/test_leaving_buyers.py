"""Buyers close their connections in the middle of a purchase, on real processes with PostgreSQL."""

import itertools
import json
import random
import signal
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
import trio

from swimring.client import connect
from tests.support.state import charging_shop
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started, swimring

BUYERS = 200
PROGRAM = f"{charging_shop.__file__}:app"
ALONE = "127.0.0.1:1"


def node_options(storage, join=ALONE):
    return "--cluster", "buyers", "--listen", "127.0.0.1:0", "--join", join, "--admin", "off", "--storage", storage


@pytest.mark.release
@pytest.mark.parametrize("rolls", [False, True], ids=["steady", "rolling restart"])
async def test_each_charge_has_its_order(postgres, rolls):
    storage, rng, numbers = postgres.url(postgres.new_database()), random.Random(0), itertools.count()
    nodes, charges, closed, cut_off = [], Counter(), set(), set()
    keys = [f"buyer{number}" for number in range(BUYERS)]
    until_charged = {key: trio.CancelScope() for key in keys}

    async def charge(stream):
        key = (await stream.receive_some()).decode()
        charges[key] += 1
        until_charged[key].cancel()
        await trio.sleep(0.5)
        if key in closed:
            cut_off.add(key)
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"paid")

    async def add_node():
        join, port = await nodes[-1][0].wait_address() if nodes else ALONE, free_port()
        web = "--http", f"127.0.0.1:{port}", "--web", f"{charging_shop.__file__}:web"
        node = await stack.enter_async_context(
            started("run", PROGRAM, "--name", f"n{next(numbers)}", *web, *node_options(storage, join))
        )
        await node.wait_address()
        await node.wait_said(f":{port}")
        nodes.append((node, port))

    async def buy_and_leave(key):
        body = json.dumps({"provider": provider})
        head = f"POST /shop/buy?key={key} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        with suppress(OSError, trio.BrokenResourceError):  # its node is stopping
            async with await trio.open_tcp_stream("127.0.0.1", rng.choice(nodes)[1]) as stream:
                await stream.send_all(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
                if rng.random() < 0.8:  # or on a slow machine all would leave before their handlers begin
                    with until_charged[key]:
                        await stream.receive_some()  # a refusal, by a node that stops
                await trio.sleep(rng.uniform(0, 0.7))
        closed.add(key)

    async def stop_oldest():
        leaving, _ = nodes.pop(0)
        leaving.signal(signal.SIGTERM)
        assert await leaving.wait_ended() == 0, leaving.said

    with trio.fail_after(3 * HANGS):
        async with trio.open_nursery() as beside, AsyncExitStack() as stack:
            (listener,) = await beside.start(partial(trio.serve_tcp, charge, 0, host="127.0.0.1"))
            provider = listener.socket.getsockname()[1]
            for _ in range(3):
                await add_node()
            for group in itertools.batched(keys, BUYERS // 3 + 1, strict=False):
                if rolls:
                    await add_node()
                async with trio.open_nursery() as nursery:
                    for place, key in enumerate(group):
                        nursery.start_soon(buy_and_leave, key)
                        if rolls and place == 20:
                            nursery.start_soon(stop_oldest)
                        await trio.sleep(0.03)
            async with connect(await nodes[-1][0].wait_address(), cluster="buyers") as mesh:
                orders = Counter({key: await mesh.call(charging_shop.count, key) for key in keys})
            beside.cancel_scope.cancel()
    print(f"{charges.total()} charges, {orders.total()} orders, {len(cut_off)} left during the charge")  # noqa: T201
    assert orders == charges
    assert max(charges.values()) == 1
    assert len(cut_off) > BUYERS / 4


async def test_the_list_of_calls_marks_a_handler_that_has_no_caller(tmp_path):
    with trio.fail_after(HANGS):
        async with started("run", PROGRAM, *node_options(str(tmp_path / "shop.sqlite"))) as node:
            address = await node.wait_address()
            async with connect(address, cluster="buyers") as mesh, trio.open_nursery() as nursery:
                nursery.start_soon(mesh.call, charging_shop.hang, "ada")
                await mesh.call(charging_shop.wait_hanging, "ada")
                nursery.cancel_scope.cancel()
            _, out, err = await swimring("calls", "--join", address, "--cluster", "buyers")
    assert "shop:hang (has no caller)" in out, err
