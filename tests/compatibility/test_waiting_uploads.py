"""Uploads that wait for their handler finish on real sockets, from the callers of today and of 0.13."""

import subprocess
import sys

import pytest

from swimring.mux import Limits
from tests.compatibility.conftest import ROOT, extract
from tests.support.calls import waiting_uploads
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import marked
from tests.support.system.processes import environment

CALLERS = [(kind, release) for kind in ("node", "asyncio") for release in ("today", "0.13")]
AT_DEFAULT_LIMITS = [(*caller, Limits().connection_window, 1_000) for caller in CALLERS]


@pytest.mark.parametrize(
    ("kind", "release", "window", "count"),
    [("asyncio", "today", 2**20, 150), *marked(pytest.mark.release, AT_DEFAULT_LIMITS)],
)
def test_more_uploads_than_fill_the_window_all_arrive(tmp_path, kind, release, window, count):
    source = ROOT if release == "today" else extract("6e51d0c9", tmp_path, "swimring")
    program = [sys.executable, "-P", waiting_uploads.__file__]
    with subprocess.Popen([*program, str(window)], env=environment(), stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip()
            variables = {**environment(), "PYTHONPATH": str(source)}
            subprocess.run([*program, address, kind, str(count)], env=variables, check=True, timeout=HANGS)
        finally:
            server.kill()
