"""Each byte arrives unchanged between 0.7 and today, also from overwritten buffers and after cancelled sends."""

import subprocess
import sys

import pytest

from tests.compatibility.conftest import ROOT, extract
from tests.support.calls import checked_streams
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

pytestmark = pytest.mark.release


@pytest.mark.parametrize("variant", ["narrow+tls", "tiny"])
@pytest.mark.parametrize("old", ["server", "callers"])
def test_nodes_and_clients_of_both_releases_exchange_streams(tmp_path, old, variant):
    sources = {"server": ROOT, "callers": ROOT, old: extract("d8daa3a5", tmp_path, "swimring")}
    variables = {role: {**environment(), "PYTHONPATH": str(source)} for role, source in sources.items()}
    program = [sys.executable, "-P", checked_streams.__file__, variant]
    with subprocess.Popen(program, env=variables["server"], stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip()
            subprocess.run([*program, address], env=variables["callers"], check=True, timeout=HANGS)
        finally:
            server.kill()
