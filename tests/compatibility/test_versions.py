"""Each node's version of swimring can be seen, and a node of an earlier release is shown as unknown."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

import swimring
from swimring.builtin import version_in
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.system import processes


def test_the_changelog_names_the_version_of_the_package():
    assert swimring.__version__ == "0.15.0"
    assert "\n## 0.15\n" in (ROOT / "docs" / "changes.md").read_text()
    assert version_in({"version": swimring.__version__}) == swimring.__version__
    assert version_in({"version": "0.1.0"}) is None
    assert version_in({"error": "no answer"}) is None


@pytest.mark.parametrize("each_release", ["9f41d487"], indirect=True)
async def test_members_shows_the_version_of_each_node_whichever_node_it_asks(each_release: Path):
    # The release asks its installation for its version, and must not find that of this checkout.
    (installed := each_release / "swimring-0.1.0.dist-info").mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: swimring\nVersion: 0.1.0\n")
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        old = await start(stack, each_release, "old", "127.0.0.1:1")
        new = await start(stack, ROOT, "new", await old.wait_address())
        await old.wait_said("new alive")
        for node in (old, new):
            rows = await processes.swimring_json("members", "--join", await node.wait_address())
            assert {row["name"]: row["version"] for row in rows} == {"new": swimring.__version__, "old": None}
        _, table, _ = await processes.swimring("members", "--join", await new.wait_address())
    assert [swimring.__version__ in row for row in table.splitlines()] == [False, True, False]
    assert "unknown" in table.splitlines()[2]
