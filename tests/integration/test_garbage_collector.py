"""`swimring run` sets the garbage collector up, unless the program has."""

import pytest
import trio

from swimring.cli.running.garbage_collector import THRESHOLD
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import running

PROGRAM = """
import gc
import trio
from swimring import Request, Service

app = Service("heap")

@app.on("threshold")
async def threshold(request: Request) -> int:
    first = gc.get_threshold()[0]
    await trio.sleep(0.05)  # the default applies for a moment in each second
    return max(first, gc.get_threshold()[0])
"""


@pytest.mark.slow
@pytest.mark.parametrize(("line", "expected"), [("", THRESHOLD), ("gc.set_threshold(900)", 900)])
async def test_a_node_collects_less_often_unless_its_program_decides(tmp_path, cluster, line, expected):
    (tmp_path / "heap.py").write_text(PROGRAM + line)
    with trio.fail_after(HANGS):
        async with running("heap:app", "--cluster", cluster, "--admin", "off", cwd=tmp_path) as node:
            async with connect(await node.wait_address()) as mesh:
                assert await mesh.request({"ns": "heap", "cmd": "threshold"}) == expected
