"""A cluster rolls from the previous release, and from no earlier one."""

import pytest
import trio

from swimring import ConfigError, Service
from swimring._internal.version import PROTOCOL
from swimring.node import settings

shop = Service("shop")


async def start_with_level(cluster, monkeypatch, level):
    with monkeypatch.context() as patch:
        patch.setattr(settings, "PROTOCOL", level)
        (started,) = await cluster.start(1, shop)
    return started


@pytest.mark.parametrize("expect", [None, 2])
async def test_a_starting_node_that_meets_an_older_member_ends_and_names_it(cluster, monkeypatch, expect):
    old = await start_with_level(cluster, monkeypatch, 6)  # the level of 0.15
    refusal = pytest.RaisesExc(ConfigError, match=rf"{old.name} runs a release before 0\.{PROTOCOL - 1}")
    with pytest.RaisesGroup(refusal, flatten_subgroups=True, allow_unwrapped=True):
        await cluster.start(1, shop, expect=expect)
    await trio.sleep(10)
    assert [member.name for member in old.node.members if member.status.active] == [old.name]


@pytest.mark.parametrize(("level", "protocol"), [(0, PROTOCOL - 1), (PROTOCOL - 1,) * 2, (PROTOCOL + 1,) * 2])
async def test_a_node_joins_members_of_the_previous_and_of_the_next_release(cluster, monkeypatch, level, protocol):
    other = await start_with_level(cluster, monkeypatch, level)
    (new,) = await cluster.start(1, shop)
    seen = {member.name: member.metadata.serving_state.protocol for member in new.node.members}
    assert seen == {other.name: protocol, new.name: PROTOCOL}
