"""Each interface that is written by hand has the members and parameters of the class that it stands for."""

import inspect
import re
from pathlib import Path

import pytest

from swimring import Node
from swimring.client import Mesh
from swimring.client.blocking import BlockingCaller, BlockingMesh
from swimring.service import Caller, ManyCalls, NodeView, TypedCaller
from swimring.service.handlers.endpoint import _ManyCalls
from swimring.testing import Cluster, ClusterNode, SimCluster, SimNode

FOR_RECIPES = "detach event_loop origin"
DIFFERENCES = {
    (Caller, TypedCaller): {"only recipes need it": "origin"},
    (NodeView, TypedCaller): {"only recipes need it": "origin"},
    (_ManyCalls, ManyCalls): {},
    (BlockingCaller, TypedCaller): {"they belong to the event loop": FOR_RECIPES},
    (BlockingMesh, Mesh): {
        "they belong to the event loop": f"{FOR_RECIPES} aclose trace",
        "rarely needed, and `run` reaches them": "cluster counters replicas ring wait_changed wait_gone",
    },
    (ClusterNode, SimNode): {"only a simulation has them": "abort disk slow", "the cluster calls it": "live"},
    (Cluster, SimCluster): {
        "only a simulation has them": "check_once disagreements quiet_for run",
        "nodes, loads and the plugin use them": ("askers changed launch scenario seed seeds_for stop_checks"),
    },
}
"""The members that an interface lacks on purpose, by the reason."""


def members(kind):
    return {name for name in dir(kind) if not name.startswith("_")}


def parameters(function):
    """Return their names, or their places if they are positional-only. `Caller` requires the key on purpose."""
    listed = enumerate(inspect.signature(function).parameters.values())
    return {at if one.kind is one.POSITIONAL_ONLY else one.name for at, one in listed}


@pytest.mark.parametrize(("interface", "implementation"), DIFFERENCES)
def test_an_interface_lacks_only_the_listed_members(interface, implementation):
    deliberate = " ".join(DIFFERENCES[interface, implementation].values()).split()
    assert members(implementation) - members(interface) == set(deliberate)


@pytest.mark.parametrize(("interface", "implementation"), DIFFERENCES)
def test_the_methods_of_an_interface_take_all_parameters(interface, implementation):
    lacking = {}
    for name in members(interface) & members(implementation):
        if inspect.isfunction(declared := getattr(interface, name)) and "settings" not in parameters(declared):
            lacking[name] = parameters(getattr(implementation, name)) - parameters(declared)
    assert {name: found for name, found in lacking.items() if found} == {}


def test_the_view_of_a_node_has_all_that_handlers_in_the_manual_use():
    """`NodeView` leaves out what operates a node, such as `drain`, and what connects its parts."""
    manual = "".join(page.read_text() for page in (Path(__file__).parents[2] / "docs").rglob("*.md"))
    assert set(re.findall(r"request\.node\.(\w+)", manual)) <= members(NodeView) <= members(Node)
