"""Recipes work with a caller that a program has written, which has none of swimring's private members."""

import pytest

from swimring.recipes import Locks
from swimring.service.recipe_interface import can_detach, failover_within, origin_of, rights_in

pytestmark = pytest.mark.slow


class MinimalCaller:
    def __init__(self, node):
        self.call = node.call
        self.follow = node.follow
        self.open = node.open
        self.event_loop = node.event_loop


class Wrapper:
    def __init__(self, node):
        self._node = node

    def __getattr__(self, name):
        return getattr(self._node, name)


async def test_a_minimal_caller_holds_and_releases_a_lock(cluster):
    locks = Locks("locks", replicas=1)
    [started] = await cluster.start(1, locks)
    node = started.node
    caller = MinimalCaller(node)
    async with locks.hold(caller, "door"):
        pass
    async with locks.hold(node, "door", wait=False):
        pass
    assert origin_of(caller) is caller
    assert (can_detach(caller), rights_in(caller, "locks"), failover_within(caller)) == (False, frozenset(), 0)


async def test_a_wrapper_and_a_derived_caller_stand_for_their_node(cluster):
    [started] = await cluster.start(1, Locks("locks", replicas=1))
    node = started.node
    for caller in (node, node.within(1), Wrapper(node)):
        assert origin_of(caller) is node
        assert can_detach(caller)
        assert rights_in(caller, "locks") is None
        assert failover_within(caller) == node.failover_within > 0
