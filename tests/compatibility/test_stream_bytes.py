"""Each byte arrives unchanged across a roll, also from overwritten buffers and after cancelled sends."""

import subprocess
import sys

import pytest

from tests.compatibility.conftest import ROOT
from tests.support.calls import checked_streams
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_first
from tests.support.system.processes import environment


@pytest.mark.parametrize("variant", all_but_first(pytest.mark.release, ["narrow+tls", "tiny"]))
@pytest.mark.parametrize("old", ["server", "callers"])
def test_nodes_and_clients_of_both_releases_exchange_streams(previous, old, variant):
    sources = {"server": ROOT, "callers": ROOT, old: previous}
    variables = {role: {**environment(), "PYTHONPATH": str(source)} for role, source in sources.items()}
    program = [sys.executable, "-P", checked_streams.__file__, variant]
    with subprocess.Popen(program, env=variables["server"], stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip()
            subprocess.run([*program, address], env=variables["callers"], check=True, timeout=HANGS)
        finally:
            server.kill()
