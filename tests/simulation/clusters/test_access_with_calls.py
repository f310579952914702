"""The access file together with forwarding, promises, services that are down, and the graph of calls."""

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from swimring import ConnectionLost, InvalidRequest, Request, Service, StateUnavailable, Unreachable
from swimring.admin.http.cluster_report import ReportCollector
from swimring.client import connect
from swimring.recipes import Schedule, WorkflowRun, Workflows
from tests.observe.test_call_graph import observe
from tests.simulation.calls.test_promises import wallet
from tests.support.access.access_teams import (
    ACCESS,
    get,
    inventory,
    later,
    logged,
    move,
    orders,
    place,
    places,
    put,
    shelves,
    teams,  # noqa: F401 - a fixture
)

# ruff: noqa: F811 - the fixture


async def start_door(cluster, teams, app):
    """Return a node of orders, and two nodes of inventory that run ``app``."""
    teams.write(ACCESS + '[services.wallet]\nrun_by = "inventory"\nallow.orders = ["*"]')
    (door,) = await cluster.start(1, orders, tls=teams["orders"])
    await cluster.start(2, app, tls=teams["inventory"])
    await cluster.settled()
    return door.node


async def crash_soon(node):
    await trio.sleep(0.3)
    node.crash()


async def test_a_forwarded_call_counts_once_at_a_handler_without_the_promise(cluster, teams, caplog):
    (old, _, seen), (_, debit, _) = wallet(), wallet("once")
    door = await start_door(cluster, teams, old)
    async with connect(door.me.address, tls=teams.unchecked("orders"), forward=True) as mesh:
        # No first attempt is refused, since the owner cannot tell whether its caller would send it again.
        await mesh.repeated_as("order-7").call(debit, "k", 1)
        await mesh.request({"ns": "wallet", "cmd": "debit", "key": "k", "number": 2}, idempotent=True)
        assert logged(caplog, "promise.missing") == []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash_soon, cluster.owner_of("k", "wallet"))
            with pytest.raises(ConnectionLost, match="an earlier attempt may have run"):
                await mesh.within(60).call(debit, "k", 3)
    assert await door.within(60).call(seen, "k") == [1, 2, 3]


async def test_a_forwarding_client_passes_over_nodes_of_other_identities_when_it_tries_again(cluster, teams):
    app, debit, seen = wallet("once")
    door = await start_door(cluster, teams, app)
    async with connect(door.me.address, tls=teams.unchecked("orders"), forward=True) as mesh:
        await mesh.call(debit, "k", 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash_soon, cluster.owner_of("k", "wallet"))
            await mesh.within(60).call(debit, "k", 2)
        assert await mesh.call(seen, "k") == [1, 2]


async def test_a_forwarding_client_gets_the_refusal_of_the_owner_or_of_its_own_file(cluster, teams):
    door = await start_door(cluster, teams, inventory)
    async with connect(door.me.address, tls=teams.unchecked("orders"), forward=True) as mesh:
        with pytest.raises(PermissionError, match="orders may not call inventory/later"):
            await mesh.within(1).call(later, "k")
    async with connect(door.me.address, tls=teams["orders"], forward=True) as mesh:
        with pytest.raises(PermissionError, match="connect without forward"):
            await mesh.within(1).call(get, "k")


async def test_the_search_of_a_client_waits_for_a_restart_of_the_service(cluster, teams):
    (door,) = await cluster.start(1, orders, tls=teams["orders"])
    (owner,) = await cluster.start(1, shelves, tls=teams["inventory"])
    await cluster.settled()
    async with connect(door.node.me.address, tls=teams["orders"]) as mesh, trio.open_nursery() as nursery:
        await mesh.call(move, "s1", "Oslo")
        await owner.drain()
        await trio.sleep(1)
        with pytest.raises(StateUnavailable, match="try again later"):
            await mesh.find(places, {"city": "Oslo"})
        with trio.fail_after(1), pytest.raises(InvalidRequest, match="no member offers service 'shelfs'"):
            await anext(mesh.keys("shelfs"))
        nursery.start_soon(owner.restart)
        assert list((await mesh.within(40).find(places, {"city": "Oslo"})).states) == ["s1"]


async def test_a_waiter_cannot_have_the_end_of_a_run_call_a_closed_handler(cluster, teams):
    depot, vault, reached = Workflows("depot"), Service("vault"), []

    @depot.workflow("pack")
    async def pack(run: WorkflowRun) -> None:
        await run.sleep(2)

    @vault.default
    async def anything(request: Request) -> None:
        reached.append((request.caller, request.key))

    rules = 'run_by = "inventory"\n'
    teams.write(f'{ACCESS}[services.vault]\n{rules}[services.depot]\n{rules}allow.orders = ["pack.result"]')
    (owner,) = await cluster.start(1, depot, vault, tls=teams["inventory"])
    (other,) = await cluster.start(1, orders, tls=teams["orders"])
    await cluster.settled()
    await pack.start(owner.node, "p1")
    waiter = {"service": "vault", "run_id": "closed", "number": 0}
    assert await other.node.request({"ns": "depot", "cmd": "swimring.subscribe", "key": "p1", "waiter": waiter})
    await pack.result(other.node, "p1")
    await trio.sleep(3)
    await owner.node.request({"ns": "vault", "cmd": "look", "key": "own"})
    assert reached == [("inventory", "own")]


async def test_the_graph_of_any_identity_has_the_calls_of_the_others_and_their_refusals(cluster, teams):
    kinds = ("orders", [orders]), ("inventory", [inventory]), ("batch", [])
    front, back, batch = [(await cluster.start(1, *apps, tls=teams[name]))[0].node for name, apps in kinds]
    await cluster.settled()
    _kept = observe(front), observe(back), observe(batch)
    await batch.call(place, "k", 1)
    with pytest.raises(PermissionError):
        await batch.call(put, "k", 1)
    report = await ReportCollector(batch).cluster_report()
    assert {(one["from"], one["to"]): (one["calls"], one["failed"]) for one in report["arrows"]} == {
        ("", "orders"): (1, 0),
        ("", "inventory"): (1, 1),
        ("orders", "inventory"): (1, 0),
    }
    assert [one["name"] for one in report["nodes"] if "ownership" in one] == [batch.name]


@pytest.mark.parametrize("key", [None, "text", b"bytes"])
async def test_the_sender_judges_the_service_of_a_built_in_command_with_any_key(cluster, teams, key):
    (owner,) = await cluster.start(1, shelves, tls=teams["inventory"])
    (door,) = await cluster.start(1, orders, tls=teams["orders"])
    await cluster.settled()
    owner.node.add_report("schema", lambda _query: "of the owner")
    about = {"about": ["schema"], "of": {"message": {"ns": "shelves", "cmd": "city"}}}
    question = {"ns": "swimring", "cmd": "statistics", "key": key, **about}
    lookup = {**question, "about": ["replicas"], "of": {"service": "shelves", "key": "k"}}
    read = {"ns": "swimring", "cmd": "read_key", "key": key, "service": "shelves", "of": b"k"}
    for message in question, lookup, read:
        with pytest.raises(Unreachable, match="orders may not run shelves"):
            await owner.node.peer(door.name).request(message)
    async with connect(door.node.me.address, tls=teams["ops"]) as mesh:
        assert (await mesh.request(question))["schema"] == "of the owner"


def labels_of(metrics, name):
    families = text_string_to_metric_families(metrics.text().decode())
    return [one.labels for family in families for one in family.samples if one.name == name]


async def test_names_that_a_caller_without_rights_invents_get_no_label_and_no_row(cluster, teams):
    teams.write(ACCESS + '[services.jobs]\nrun_by = "inventory"')
    (owner,) = await cluster.start(1, inventory, Schedule("jobs", replicas=1), tls=teams["inventory"])
    (batch,) = await cluster.start(1, tls=teams.unchecked("batch"))
    await cluster.settled()
    peer = batch.node.peer(owner.name)
    await peer.request({"ns": "swimring", "cmd": "info"})
    traffic, metrics, _kept = observe(owner.node)
    names = [("inventory", "put"), ("jobs", "reminder run")]
    for ns, cmd in *names, ("inventory", "invented"), ("invented", "put"), ("swimring", "invented"):
        with pytest.raises(PermissionError):
            await peer.request({"ns": ns, "cmd": cmd, "key": "invented"})
    # This call ends before the access file is consulted.
    owner.pause()
    await trio.sleep(0.01)
    with trio.move_on_after(0.2):
        await peer.request({"ns": "inventory", "cmd": "invented later", "key": "k"})
    owner.resume()
    await trio.sleep(1)
    counted = [(one["service"], one["method"], one["code"]) for one in labels_of(metrics, "swimring_requests_total")]
    assert {one[:2] for one in counted if one[2] != "ok"} == {*names, ("other", "other")}
    assert {code for *_, code in counted} - {"ok"} == {"AccessRefused", "DeadlineExceeded"}
    assert {(one.ns, one.cmd) for one in traffic.handlers()} == {*names, ("other", "other")}


async def test_rules_that_are_not_enforced_log_the_parts_of_a_report_that_they_would_withhold(cluster, teams, caplog):
    teams.write("enforce = false\n" + ACCESS)
    kinds = ("inventory", [inventory]), ("orders", [orders]), ("ops", [orders])
    owner, *others = [(await cluster.start(1, *apps, tls=teams[name]))[0].node for name, apps in kinds]
    await cluster.settled()
    question = {"ns": "swimring", "cmd": "statistics", "about": ["ownership", "running", "schema", "invented"]}
    for node in (owner, *others, *others):
        assert {"ownership", "running"} <= (await node.peer(owner.name).request(question)).keys()
    assert [one for one in logged(caplog, "access.unenforced") if "statistics" in one] == [
        f"not refused, as enforce = false: 'orders may not read the part {part} of swimring/statistics'"
        for part in ("ownership", "running")
    ]


async def test_a_dashboard_searches_only_the_workflows_that_its_identity_may_search(cluster, teams, caplog):
    rules = '[services.depot]\nrun_by = "inventory"\n[services.yard]\nrun_by = "inventory"\n'
    teams.write(f'{ACCESS}{rules}allow.orders = ["swimring.find"]')
    await cluster.start(1, Workflows("depot"), Workflows("yard"), tls=teams["inventory"])
    (door,) = await cluster.start(1, orders, tls=teams["orders"])
    await cluster.settled()
    depot, yard = (await ReportCollector(door.node).cluster_report())["workflows"]
    assert (depot["error"], yard["counts"]["running"]) == ("orders may not list or find the keys of depot", 0)
    assert logged(caplog) == []
