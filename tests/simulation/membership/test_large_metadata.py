"""Whole nodes with the setting ``large_metadata``."""

import re
import sys
from dataclasses import dataclass, replace
from functools import partial

import pytest
import trio

from swimring import ConfigError, NodeView, Request, Service
from swimring.gossip.push_pull import PushPull
from swimring.recipes import Locks, Schedule, Topics, Workflows
from swimring.swim import Profile, Status, plain_size
from swimring.testing import open_sim_cluster, run_simulation


@dataclass
class Row:
    owner: str = ""
    status: str = ""


def entities(count, **options):
    services = [Service(f"kind_of_entity_{number:03}") for number in range(count)]
    for service in services:
        service.own_keys(Row, durable=True, **options)
    return services


def counter():
    service = Service("counter")
    counts = service.own_keys(int, replicas=1)

    @service.on("add", once=True)
    async def add(request: Request) -> int:
        counts.of(request).state += 1
        return counts.of(request).state

    return service, add


async def refusal(cluster, *services, **options):
    with pytest.RaisesGroup(ConfigError, flatten_subgroups=True, allow_unwrapped=True) as caught:
        await cluster.start(1, *services, **options)
    error = caught.value
    while isinstance(error, ExceptionGroup):
        (error,) = error.exceptions
    return str(error)


@pytest.mark.parametrize("count", [15, 40])
async def test_a_shop_starts_with_the_setting_and_is_told_its_whole_size_without(cluster, count):
    services = [*entities(count, find_by=("owner", "status")), Workflows("checkout"), Workflows("onboarding")]
    services += [Locks("locks", durable=True), Schedule("jobs", durable=True), Topics("events", str, durable=True)]
    labels = {"zone": "eu-central-1a", "tags": {"env": "production", "team": "commerce"}}
    text = await refusal(cluster, *services, **labels)
    (one,) = await cluster.start(1, *services, **labels, large_metadata=True)
    assert "large_metadata" in text
    assert int(re.search(r"found '(\d+) bytes'", text)[1]) == pytest.approx(plain_size(one.node.me.metadata), abs=4)


@pytest.mark.parametrize("expect", [None, 3])
async def test_keys_keep_their_state_while_manifests_change(cluster, seed, expect):
    service, add = counter()
    async with trio.open_nursery() as nursery:
        for name in "abc":
            options = {"large_metadata": True, "tags": {name: "x" * 600}, "expect": expect}
            nursery.start_soon(partial(cluster.start, 1, service, Service(name), **options))
    a, b, c = cluster.awake
    (plain,) = await cluster.start(1, service)
    steps = (
        lambda: a.node.update(tags={"other": "y" * 600}),
        lambda: b.node.add_service(Service("more")),
        lambda: c.node.remove_service(service),
        a.drain,
        a.restart,
    )
    for count, step in enumerate(steps, start=1):
        await step()
        assert [await plain.node.call(add, key) for key in "abcdefgh"] == [count] * 8
    await cluster.settled()
    assert {member.metadata for member in plain.node.members} == {one.node.me.metadata for one in cluster.awake}


async def test_claims_among_nodes_of_one_program_carry_no_manifest(cluster):
    service, add = counter()
    others = [Service(f"{'x' * 60}{number}") for number in range(40)]
    one, *_ = await cluster.start(3, service, *others, large_metadata=True)
    await one.node.call(add, "first")
    await cluster.settled()
    before = cluster.network.statistics(one.name).stream_bytes_sent
    for key in range(20):
        assert await one.node.call(add, str(key)) == 1
    assert cluster.network.statistics(one.name).stream_bytes_sent - before < 20 * 1000


async def test_a_node_that_changes_large_tags_and_drains_has_left_at_once(cluster):
    *others, last = await cluster.start(4, Service("shop"), large_metadata=True)
    await cluster.settled()
    await last.node.update(tags={"padding": "x" * 600})
    await last.drain()
    assert {seen.status for one in others for seen in one.node.members if seen.name == last.name} == {Status.LEFT}


async def test_a_current_node_with_full_metadata_is_not_taken_for_an_old_one(cluster, caplog):
    service, full = Service("shop"), {"a": "x" * 492}
    (before,) = await cluster.start(1, service, tags=full)
    (large,) = await cluster.start(1, service, large_metadata=True)
    (after,) = await cluster.start(1, service, tags=full)
    await trio.sleep(10)
    assert [one.node.me.metadata.serving_state.level for one in (before, after)] == [0, 0]
    assert [member.status for member in large.node.members] == [Status.ALIVE] * 3
    assert re.search(r"its release.* needs 5\d\d bytes.*large_metadata", caplog.text)


@pytest.mark.parametrize(
    ("nodes", "count"), [(6, 40), pytest.param(30, 200, marks=[pytest.mark.release, pytest.mark.timeout(900)])]
)
async def test_a_flapping_check_causes_no_push_pull(cluster, monkeypatch, nodes, count):
    services, sick = entities(count), set()

    @services[7].health_check(every=0.2)
    async def is_well(node: NodeView) -> bool:
        return node.name not in sick

    profile = replace(Profile.local(), push_pull_interval=10**6)
    first, *others = await cluster.start(nodes, *services, large_metadata=True, profile=profile)
    await cluster.settled()
    await trio.sleep(3)
    dialled = []
    serve = PushPull.serve
    monkeypatch.setattr(PushPull, "serve", lambda *arguments: dialled.append(arguments) or serve(*arguments))
    for _ in range(4):
        sick ^= {first.name}
        with trio.fail_after(60):
            for one in others:
                while (services[7].name in one.node.members[0].metadata.services) == bool(sick):  # noqa: ASYNC110 - virtual time
                    await trio.sleep(0.5)
    assert not dialled


def test_the_start_takes_calls_in_proportion_to_the_services():
    async def count_calls(count):
        calls = 0

        def counting(*_):
            nonlocal calls
            calls += 1

        services = entities(count)
        async with open_sim_cluster() as cluster:
            await cluster.start(1, *services, large_metadata=True)
            sys.setprofile(counting)
            try:
                await cluster.start(1, *services, large_metadata=True)
            finally:
                sys.setprofile(None)
        return calls

    few, some, many = (run_simulation(count_calls, count, seed=1) for count in (20, 110, 200))
    assert many - some < 1.2 * (some - few)
