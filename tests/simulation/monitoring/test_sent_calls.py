"""A sent call is a finding for as long as it is stuck, and the view of its sender has the command that ends it."""

import json
import shlex

import pytest
import trio

from swimring.service import builtin_api
from tests.support.monitoring.admin_ports import start_ports
from tests.support.monitoring.sending_bank import Bank, Frozen
from tests.support.simulation.simulated_nodes import key_of


async def cases(port):
    groups = [group for group in await port.groups() if group["check"] == "sent"]
    return [(group["verdict"], case["found"]) for group in groups for case in group["cases"]]


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("error", [Frozen, RuntimeError])
async def test_a_failing_call_is_a_finding_between_its_retries_and_after_its_owner_has_left(cluster, durable, error):
    bank = Bank(durable=durable, idle=20)
    bank.trouble = error
    port, owner = await start_ports(cluster, 2, bank.app)
    sender = key_of(port.node, owner.node.name)
    await port.node.call(bank.pay, sender, "bob", 5, 3)
    await trio.sleep(2)
    assert (await port.findings())["sent"] == ["warn", f"key {sender} of bank"]
    for minute in range(1, 11):
        await trio.sleep(60)
        assert (await port.findings())["sent"] == ["bad", f"key {sender} of bank"]
        assert "MARK" not in json.dumps(await port.read("/api/cluster", {}))
        if minute == 9:  # the next retry is over four minutes away
            await owner.member.drain()
    ((_, found),) = await cases(port)
    assert found.startswith("its call of bank credit to key bob has waited for 6")
    assert found.endswith(f"last with {error.__name__}; 2 more behind it")
    assert port.node.ownership_statistics().oldest_sent_calls["bank"] > 600

    bank.trouble = None
    await trio.sleep(400)
    assert await port.findings() == {}
    statistics = port.node.ownership_statistics()
    assert (statistics.scopes, statistics.oldest_sent_calls) == (0, {"bank": 0})


async def test_the_view_of_the_sender_has_the_command_that_ends_the_call_and_hides_users_data(cluster):
    bank = Bank(durable=True)
    port, _ = await start_ports(cluster, 2, bank.app)
    await port.node.call(bank.pay, "ada", "bob", 5)
    await trio.sleep(100)
    view = await port.read("/api/key", service="bank", key="ada")
    assert "Frozen: MARK account" in view["sent"]["lines"][0]["error"]
    assert view["reminders"][0]["data"] == 'bank:credit("bob", coins=5, purpose="MARK rent")'

    view = await port.read("/api/key", {}, service="bank", key="ada")
    assert "MARK" not in json.dumps(view)
    (line,) = view["sent"]["lines"]
    assert (line["receiver"], line["error"]) == ({"ns": "bank", "cmd": "credit", "key": "bob"}, "Frozen")
    _, name, _, call_id = shlex.split(line["words"])
    ask = port.node.peer(view["owner"]).request
    await builtin_api.send(ask, builtin_api.restart_key, "bank", b"ada", drop=(name, call_id))
    await trio.sleep(2)
    assert await port.findings() == {}


async def test_a_call_that_hangs_is_a_warning_after_a_minute(cluster):
    bank = Bank(replicas=1)
    bank.trouble = "hang"
    (port,) = await start_ports(cluster, 1, bank.app)
    await port.node.call(bank.pay, "ada", "bob", 5)
    await trio.sleep(10)
    assert await cases(port) == []
    await trio.sleep(55)
    assert await cases(port) == [("warn", "its call of bank credit to key bob has waited for 65 s")]


@pytest.mark.parametrize(("times", "size"), [(1000, 1), (2, 200_000)])
async def test_a_full_line_is_a_warning_at_once(cluster, times, size):
    bank = Bank(replicas=1)
    bank.trouble = "hang"
    (port,) = await start_ports(cluster, 1, bank.app)
    await port.node.call(bank.pay, "ada", "bob", 5, times, "x" * size)
    ((verdict, found),) = await cases(port)
    assert (verdict, found.rpartition("; ")[2]) == ("warn", "the sending key is full")


async def test_a_line_counts_its_overflow_and_is_not_full(cluster):
    bank = Bank(durable=True)
    bank.trouble = "hang"
    (port,) = await start_ports(cluster, 1, bank.app)
    await port.node.call(bank.pay, "ada", "bob", 5, 30, "x" * 60_000)
    await trio.sleep(65)
    ((_, found),) = await cases(port)
    assert found.rpartition("; ")[2] == "29 more behind it"


async def test_a_node_with_many_failing_senders_says_how_many_it_does_not_list(cluster):
    bank = Bank(replicas=1)
    (port,) = await start_ports(cluster, 1, bank.app)
    for number in range(53):
        await port.node.call(bank.pay, f"w{number}", f"to {number}", 5)
    await trio.sleep(2)
    (group,) = await port.groups()
    assert "3 keys whose calls are younger" in group["cases"][0]["found"]
    assert len(group["cases"]) + group["more"] == 1 + 50
