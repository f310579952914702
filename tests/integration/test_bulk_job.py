"""The bulk job of the guide runs against the project of its page. It gets fewer keys, since they are durable."""

import sys

import pytest
import trio

from tests.support.suite.page_files import DOCS, blocks_of, edit, project_before
from tests.support.system.processes import environment, running

pytestmark = pytest.mark.release


async def test_no_call_of_the_job_fails(tmp_path):
    page = DOCS / "guide" / "calls.md"
    folder = await project_before(page, tmp_path)
    async with running("app:app", "--storage", str(tmp_path / "polls.db"), cwd=folder) as node:
        address = await node.wait_address()
        for kind, block in blocks_of(page.read_text()):
            if block.startswith("# bulk.py"):
                edit(folder, kind, block.replace("127.0.0.1:7979", address).replace("100_000", "3_000"))
        done = await trio.run_process([sys.executable, "bulk.py"], cwd=folder, env=environment(), capture_stdout=True)
    assert done.stdout == b"failed: []\n"
