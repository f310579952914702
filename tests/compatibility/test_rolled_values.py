"""Values arrive whole, whichever release the client, the node that forwards, and the owner have."""

import subprocess
import sys
from contextlib import ExitStack

from tests.compatibility.conftest import ROOT
from tests.support.releases import echoed_values
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

PROGRAM = [sys.executable, "-P", echoed_values.__file__]


def test_each_mix_of_releases_carries_arguments_results_and_items(previous):
    old, new = ({**environment(), "PYTHONPATH": str(source)} for source in (previous, ROOT))
    with ExitStack() as stack:

        def start(name, variables, seed):
            node = subprocess.Popen([*PROGRAM, "serve", name, seed], env=variables, stdout=subprocess.PIPE, text=True)
            stack.enter_context(node)
            stack.callback(node.kill)
            return node.stdout.readline().strip()

        seed = start("old", old, "127.0.0.1:1")
        start("new", new, seed)
        gateways = start("old-gateway", old, seed), start("new-gateway", new, seed)
        for variables in old, new:
            subprocess.run([*PROGRAM, "check", *gateways], env=variables, check=True, timeout=HANGS)
