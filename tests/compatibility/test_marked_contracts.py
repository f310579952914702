"""Contracts with marks, and errors with bases, beside release 0.5."""

import json
import sys
from contextlib import AsyncExitStack

import pytest
import trio

from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

pytestmark = [pytest.mark.release, pytest.mark.parametrize("each_release", ["8dc49e9e"], indirect=True)]

PROGRAM = """
from dataclasses import dataclass
from swimring import Request, Service

class Refused(Exception): ...
class Empty(Refused): ...

app = Service("posts", errors=[Refused, Empty])
counts = app.own_keys(int, replicas=0)

@dataclass
class Comment:
    text: str
    def __post_init__(self):
        self.text = self.text and f"({self.text})"

@app.on("post", once=True)
async def post(request: Request, comment: Comment) -> tuple[str, int]:
    if not comment.text:
        raise Empty
    counts.of(request).state += 1
    return comment.text, counts.of(request).state
"""
CALLER = """
import json, sys, trio, old_api, new_api
from swimring.client import connect

async def main():
    found = []
    async with connect(sys.argv[1], cluster="rolled") as mesh:
        for api in old_api, new_api:
            text, _ = await mesh.call(api.post, "any", api.Comment("a"))
            _, count = await mesh.repeated_as("name").call(api.post, "counted", api.Comment("a"))
            try:
                await mesh.call(api.post, "any", api.Comment(""))
            except api.Empty:
                found += text, count
    print(json.dumps(found))

trio.run(main)
"""


async def test_conversion_needs_a_new_caller_node_and_contract_and_a_call_counts_once_in_each_mix(
    each_release, tmp_path
):
    (folder := tmp_path / "program").mkdir()
    (folder / "posts.py").write_text(PROGRAM)

    async def python(version, *arguments):
        environ = {**environment(), "PYTHONPATH": str(version)}
        return await trio.run_process(
            [sys.executable, *arguments], cwd=folder, env=environ, capture_stdout=True, capture_stderr=True
        )

    for name, version in ("old", each_release), ("new", ROOT):
        written = await python(version, "-m", "swimring", "contract", "write", "posts:app")
        (folder / f"{name}_api.py").write_bytes(written.stdout)
    for of_node, other in (each_release, ROOT), (ROOT, each_release):
        async with AsyncExitStack() as stack:
            stack.enter_context(trio.fail_after(HANGS))
            node = await start(stack, of_node, "n1", "127.0.0.1:1", program=folder / "posts.py")
            address = str(await node.wait_address())
            for of_caller in each_release, ROOT:
                called = await python(of_caller, "-c", CALLER, address)
                assert json.loads(called.stdout) == ["a", 1, "(a)" if of_node == of_caller == ROOT else "a", 1]
            checked = await python(
                other, "-m", "swimring", "contract", "check", "new_api:api", "--join", address, "--cluster", "rolled"
            )
            assert (b"an earlier release ignores its mark" in checked.stderr) is (other == ROOT)
