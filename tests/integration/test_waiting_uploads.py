"""Uploads that wait for their handler finish on real sockets."""

import subprocess
import sys

import pytest

from swimring.mux import Limits
from tests.support.calls import waiting_uploads
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import marked
from tests.support.system.processes import environment

AT_DEFAULT_LIMITS = [(kind, Limits().connection_window, 1_000) for kind in ("node", "asyncio")]


@pytest.mark.parametrize(
    ("kind", "window", "count"),
    [("asyncio", 2**20, 150), *marked(pytest.mark.release, AT_DEFAULT_LIMITS)],
)
def test_more_uploads_than_fill_the_window_all_arrive(kind, window, count):
    program = [sys.executable, "-P", waiting_uploads.__file__]
    with subprocess.Popen([*program, str(window)], env=environment(), stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip()
            subprocess.run([*program, address, kind, str(count)], env=environment(), check=True, timeout=HANGS)
        finally:
            server.kill()
