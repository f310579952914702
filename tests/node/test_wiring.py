"""`Node` is complete when it is made, and its reference shows only what programs use."""

from __future__ import annotations

import pytest

from swimring import Node
from swimring.testing import open_sim_cluster, run_simulation

pytestmark = pytest.mark.slow


def test_a_node_does_not_change_between_its_making_and_its_end(monkeypatch):
    made = []
    make = Node.__init__

    def record(node, **parts):
        make(node, **parts)
        made.append((node, dict(vars(node))))

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(2)

    monkeypatch.setattr(Node, "__init__", record)
    run_simulation(main, seed=1)
    assert len(made) == 2
    for node, first in made:
        assert {name: id(value) for name, value in vars(node).items()} == {name: id(first[name]) for name in first}
