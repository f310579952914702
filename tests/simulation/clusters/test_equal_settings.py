"""A node with other ``points`` is refused where that would fail calls, and only there."""

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.node.watches import equal_settings

app, other = Service("counters"), Service("other")
counters, notes = app.own_keys(int, replicas=0), other.own_keys(int, replicas=0)


@app.on("add", once=True)
async def add(request: Request) -> int:
    counters.of(request).state += 1
    return counters.of(request).state


@other.on("note", once=True)
async def note(request: Request) -> int:
    notes.of(request).state += 1
    return notes.of(request).state


async def call_keys(node, handler):
    return {await node.node.within(5).call(handler, f"k{number}") for number in range(12)}


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == "settings.unequal"]


@pytest.mark.slow
@pytest.mark.parametrize(("theirs", "own"), [(128, 256), (256, 128)])
async def test_a_node_with_other_points_is_refused_and_costs_no_state(cluster, theirs, own):
    first, _ = await cluster.start(2, app, points=theirs)
    assert await call_keys(first, add) == {1}
    refusal = rf"n3 has {own}, but n[12] has {theirs}.*open_node\(points={theirs}\)"
    with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match=refusal), flatten_subgroups=True, allow_unwrapped=True):
        await cluster.start(1, app, points=own)
    assert await call_keys(first, add) == {2}


@pytest.mark.slow
async def test_a_node_without_shared_states_starts_and_logs_the_difference_once(cluster, caplog):
    await cluster.start(2, app, points=256)
    [apart] = await cluster.start(1, other)
    [third] = await cluster.start(1, app, points=256)
    await trio.sleep(10)
    assert await call_keys(apart, note) == await call_keys(third, add) == {1}
    assert ["n3 has 128, but" in error for error in errors_in(caplog)] == [True]


async def test_a_cluster_that_is_mixed_already_accepts_a_node_that_agrees_with_one_member(cluster, monkeypatch):
    await cluster.start(1, app)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(equal_settings, "_ASKED", 0)
        await cluster.start(1, app, points=256)
    await cluster.start(1, app, points=256)


async def test_a_member_with_full_metadata_is_asked_although_it_announces_nothing(cluster):
    [full] = await cluster.start(1, app, points=256, tags={"a": "x" * 484})
    assert full.node.me.metadata.serving_state.level == 0
    refusal = pytest.RaisesExc(ConfigError, match="n2 has 128, but n1 has 256")
    with pytest.RaisesGroup(refusal, flatten_subgroups=True, allow_unwrapped=True):
        await cluster.start(1, app)


async def test_a_silent_member_refuses_no_node(cluster, caplog):
    first, _ = await cluster.start(2, app, points=8)
    first.pause()
    await cluster.start(1, app, join=["n2:7979"], points=8)
    first.resume()
    assert not errors_in(caplog)
