"""Workers that share hosts compute the same ring as the previous release, also beside a member without a level."""

import subprocess
import sys
from contextlib import ExitStack

from tests.compatibility.conftest import ROOT
from tests.support.releases import shared_hosts
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

FULL = 484
"""The length of a tag that leaves no room for the level."""


def test_all_members_have_one_ring_in_a_roll_and_back(previous):
    nodes, addresses, counts = {}, {}, []

    def start(name, source, host, filling=0):
        seed = next((addresses[other] for other in nodes), "127.0.0.1:1")
        command = [sys.executable, "-P", shared_hosts.__file__, name, host, seed, str(filling)]
        variables = {**environment(), "PYTHONPATH": str(source)}
        node = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        nodes[name] = stack.enter_context(node)
        stack.callback(node.kill)
        addresses[name], level = node.stdout.readline().split()
        assert (level == "0") == (filling == FULL)

    def hosts_in_the_ring():
        rings = set()
        for node in nodes.values():
            print(len(nodes), file=node.stdin, flush=True)
            version, hosts, count = node.stdout.readline().split()
            rings.add((version, int(hosts)))
            counts.append(int(count))
        [(_version, hosts)] = rings
        return hosts

    with ExitStack() as stack:
        start("old", previous, "127.0.0.2", FULL)
        for name, host in ("a", "127.0.0.1"), ("b", "127.0.0.1"), ("c", "127.0.0.2"):
            start(name, ROOT, host)
        assert hosts_in_the_ring() == 0
        nodes.pop("old").communicate(timeout=HANGS)
        assert hosts_in_the_ring() == 2
        start("back", previous, "127.0.0.1")
        assert hosts_in_the_ring() == 2
    assert counts == list(range(1, 12))
