"""An int or a UUID is a key, and a timedelta is a duration, wherever the public API takes one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from uuid import UUID

import pytest
import trio

from swimring import ConfigError, InvalidRequest, Overloaded, Request, Service, to_key, to_keys, to_seconds
from swimring.mux import Limits
from swimring.node.settings import check_settings
from swimring.swim import Profile
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.values.value_types import Rank

SECOND = timedelta(seconds=1)

app = Service("counter")
counts = app.own_keys(int, replicas=1, idle=60 * SECOND, budget=2 * SECOND, forget_after=100 * SECOND)


@app.on("add", once=True)
async def add(request: Request) -> tuple[str, str, int]:
    counts.of(request).state += 1
    return request.key, request.message["key"], counts.of(request).state


@app.on("watch", idempotent=True)
async def watch(request: Request) -> AsyncIterator[int | None]:
    async for count in counts.of(request).changes():
        yield count


@app.on("hang")
async def hang(request: Request) -> None:
    await trio.sleep_forever()


@app.health_check(every=5 * SECOND)
async def is_well(node):
    return True


async def use_keys():
    async with open_sim_cluster() as cluster:
        nodes = [one.node for one in await cluster.start(2, app)]
        await cluster.settled()
        for key in (0, -7, UUID(int=7)):
            text, owner = str(key), cluster.owner_of(key).node
            for number, node in enumerate(nodes):  # the owner, and a node that sends the call
                assert await node.call(add, key) == (text, text, 3 * number + 1)
                assert await node.call(add, text) == (text, text, 3 * number + 2)
                assert await node.request({"ns": "counter", "cmd": "add", "key": key}) == [text, text, 3 * number + 3]
                assert (node.lookup(key), node.replicas(key, 1)) == (node.lookup(text), node.replicas(text, 1))
                assert node.owns(key) == (node is owner)
            async with nodes[0].follow(watch, key) as changes:
                assert await anext(changes) == 6
            async with owner.track(key):
                await owner.wait_owned(key)
        assert (await nodes[0].call_many(add, [0]))[0].value == ("0", "0", 7)
        async with cluster.owner_of(99).node.own(99, int, budget=SECOND) as own:
            assert own.key == "99"
        for wrong in (True, 1.0):
            with pytest.raises(InvalidRequest, match="an int or a UUID"):
                await nodes[0].call(add, wrong)


def test_an_int_or_a_uuid_is_the_key_that_its_text_is():
    run_simulation(use_keys, seed=0)


@pytest.mark.quick
def test_one_key_is_refused_where_many_are_meant():
    assert to_keys([Rank.HIGH, "a", b"b"]) == ["2", "a", b"b"]
    for one in ("12", b"12", 12, UUID(int=1)):
        with pytest.raises(ConfigError, match="several keys"):
            to_keys(one)
    with pytest.raises(ConfigError, match="at most 1024 bytes"):
        to_key(10**5000)


@pytest.mark.quick
def test_the_state_of_one_key_can_be_declared_by_its_number():
    other = Service("other")
    seventh = other.own_keys(int, keys=7, replicas=0)
    assert other.owned.find("7") is seventh


async def use_durations():
    async with open_sim_cluster() as cluster:
        [one, _] = await cluster.start(2, app, skew=SECOND, restart_hold=5 * SECOND)
        await cluster.settled()
        began = trio.current_time()
        with cluster.latency(SECOND / 100, SECOND / 50), cluster.clock_skew(SECOND, one):
            with pytest.raises(trio.TooSlowError):
                await one.node.within(2 * SECOND).call(hang, "a")
            with pytest.raises(trio.TooSlowError):
                await one.node.request({"ns": "counter", "cmd": "hang", "key": "b"}, within=SECOND)
        assert trio.current_time() - began == pytest.approx(3, abs=0.1)
        await one.node.call(add, "k")
        await trio.sleep(130)
        assert (await one.node.call(add, "k"))[2] == 1
        await cluster.nothing_left(after=5 * SECOND)


def test_a_timedelta_counts_as_its_seconds():
    run_simulation(use_durations, seed=0)
    settings = check_settings((app,), drain_within=SECOND, hand_over_within=SECOND / 2, restart_hold=SECOND * 1.5)
    assert (settings.drain_within, settings.hand_over_within, settings.metadata.serving_state.hold) == (1, 0.5, 2)
    assert Limits(dial_within=SECOND) == Limits(dial_within=1)
    assert replace(Profile.lan(), heal_interval=SECOND).heal_interval == 1
    assert Overloaded("busy", retry_after=SECOND).retry_after == 1


@pytest.mark.quick
def test_another_duration_is_refused_with_its_name():
    assert to_seconds(None) is None
    with pytest.raises(ConfigError, match="idle: found '5m'; a number of seconds, or a timedelta"):
        Service("other").own_keys(int, idle="5m", replicas=0)
