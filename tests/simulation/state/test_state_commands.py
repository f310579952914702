"""The commands behind ``swimring state``, for keys in memory and for durable ones."""

from dataclasses import dataclass, replace

import pytest
import trio

from swimring import CallError, InvalidRequest
from swimring.codec import decode, encode
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.state.order_service import declare

pytestmark = [pytest.mark.costly, pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])]


async def call(node, cmd, key, **fields):
    return await node.node.request({"ns": "orders", "cmd": cmd, "key": key, **fields}, once=cmd == "add")


async def read(node, key):
    message = {"ns": "swimring", "cmd": "read_key", "service": "orders", "of": key.encode()}
    found = await node.node.peer(node.name).request(message)
    return found and found[:2]


async def write(node, key, state, reminders=(), *, replace=False):
    fields = {"service": "orders", "of": key.encode(), "state": state, "reminders": list(reminders), "replace": replace}
    return await node.node.peer(node.name).request({"ns": "swimring", "cmd": "write_state", **fields})


def simulate(scenario, app, seed):
    async def run():
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, app)
            await cluster.settled()
            with trio.fail_after(3_000):
                await scenario(cluster, *nodes)

    run_simulation(run, seed=seed)


def test_any_node_reads_open_and_closed_keys_and_creates_none(durable, seed):
    async def scenario(cluster, *nodes):
        await call(nodes[0], "add", "k", item="tea")
        await call(nodes[0], "items", "only read")
        for pause in (0, 30):
            await trio.sleep(pause)
            assert [decode((await read(node, "k"))[0])["items"] for node in nodes] == [["tea"]] * 3
            assert [await read(nodes[1], key) for key in ("only read", "missing")] == [None, None]
        assert [key async for key in nodes[0].node.keys("orders")] == ["k"]

    simulate(scenario, declare(durable=durable, idle=10), seed)


def test_reading_is_no_use_of_a_key(durable, seed):
    async def scenario(cluster, one, *_):
        await call(one, "add", "k", item="tea")
        for _ in range(3):
            await trio.sleep(10)
            assert await read(one, "k") is not None
        await trio.sleep(25)
        assert await read(one, "k") is None

    simulate(scenario, declare(durable=durable, idle=15, forget_after=40), seed)


def test_a_copied_key_has_its_unknown_fields_and_its_reminder_after_a_crash(durable, seed):
    async def scenario(cluster, one, *_):
        await call(one, "add", "from", item="tea", cancel_after=40)
        due = trio.current_time() + 40
        state, reminders = await read(one, "from")
        assert await write(one, "to", encode({**decode(state), "newer": 1}), reminders) is False
        cluster.owner_of("to").crash()
        await trio.sleep_until(due - 1)
        assert await call(cluster.running[0], "items", "to") == ["tea"]
        await trio.sleep(3)
        state, reminders = await read(cluster.running[0], "to")
        assert (decode(state)["items"], decode(state)["newer"], reminders) == (["cancelled: unpaid"], 1, [])

    simulate(scenario, declare(durable=durable), seed)


def test_only_replace_changes_a_key_that_exists_and_it_waits_for_the_running_call(durable, seed):
    async def scenario(cluster, one, two, _):
        await call(one, "add", "k", item="tea")
        assert await write(two, "k", encode({"items": ["new"]})) is True
        assert await call(one, "items", "k") == ["tea"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: call(one, "add", "k", item="slow", takes=0.5))
            await trio.sleep(0.1)
            assert await write(two, "k", encode({"items": ["new"]}), replace=True) is True
        assert await call(one, "add", "k", item="later") == ["new", "later"]

    simulate(scenario, declare(durable=durable), seed)


def test_a_deletion_ends_the_reminders_and_outlasts_the_owner(durable, seed):
    async def scenario(cluster, one, *_):
        await call(one, "add", "k", item="tea", cancel_after=10)
        assert [await write(one, "k", b"", replace=True) for _ in range(2)] == [True, False]
        cluster.owner_of("k").crash()
        await trio.sleep(30)
        assert await read(cluster.running[0], "k") is None

    simulate(scenario, declare(durable=durable), seed)


def test_a_state_that_its_type_refuses_can_be_shown_and_deleted_but_not_written(durable, seed):
    @dataclass
    class Numbers:
        items: list[int] = ()

    async def scenario(cluster, *nodes):
        await call(nodes[0], "add", "k", item="tea")
        for node in nodes:
            await node.drain()
            node.setup = replace(node.setup, services=(declare(Numbers, durable=durable),))
            await node.restart()
            await cluster.settled()
        with pytest.raises(CallError, match="does not fit"):
            await call(nodes[0], "items", "k")
        state, _ = await read(nodes[0], "k")
        assert decode(state)["items"] == ["tea"]
        with pytest.raises(InvalidRequest, match="does not fit"):
            await write(nodes[0], "other", state)
        assert await write(nodes[0], "k", b"", replace=True) is True
        assert await call(nodes[0], "items", "k") == []

    simulate(scenario, declare(durable=durable), seed)


def test_commands_go_on_while_keys_move(durable, seed):
    async def scenario(cluster, one, two, three):
        async def move():
            await two.drain()
            await two.restart()
            three.crash()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(move)
            for number in range(60):
                await write(one, f"k{number}", encode({"items": [str(number)]}))
                await trio.sleep(0.05)
        assert [decode((await read(one, f"k{n}"))[0])["items"] for n in range(60)] == [[str(n)] for n in range(60)]

    simulate(scenario, declare(durable=durable), seed)


def test_a_key_that_is_still_open_after_a_partition_is_read_with_the_writes_of_the_other_side(durable, seed):
    async def scenario(cluster, *nodes):
        await call(nodes[0], "add", "k", item="tea")
        owner = cluster.owner_of("k")
        other = next(node for node in nodes if node is not owner)
        with cluster.isolate(owner):
            await trio.sleep(60)
            await call(other, "add", "k", item="milk")
        await cluster.settled()
        await trio.sleep(10)
        assert decode((await read(owner, "k"))[0])["items"] == ["tea", "milk"]

    simulate(scenario, declare(durable=durable, idle=1_000), seed)
