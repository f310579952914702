"""Keys of release 0.8 and of today send each other messages from reminders that hold their turns."""

import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from swimring.builtin import describe
from swimring.client import connect
from swimring.state import CallNotes, Note, Outcome
from tests.compatibility.conftest import RELEASES
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.releases import waiting_keys
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

pytestmark = [pytest.mark.release, pytest.mark.parametrize("each_release", [RELEASES[7]], indirect=True)]

REWRITE_NOTES = """
import sys
from swimring.state import CallNotes

sys.stdout.buffer.write(CallNotes(sys.stdin.buffer.read(), are_complete=True).to_bytes())
"""


async def test_cycles_end_within_each_release_and_between_them(each_release, tmp_path):
    options = {"program": Path(waiting_keys.__file__), "storage": f"sqlite:///{tmp_path}/keys.db"}
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(3 * HANGS))
        nodes = {"old": await start(stack, each_release, "old", "127.0.0.1:1", **options)}
        address = await nodes["old"].wait_address()
        nodes["new"] = await start(stack, ROOT, "new", address, **options)
        mesh = await stack.enter_async_context(connect(address))
        while [describe(one)["takes"] for one in mesh.members] != ["all"] * 2:
            await mesh.wait_changed(mesh.members)
        old, new = ([key for key in map(str, range(200)) if mesh.lookup(key).name == name] for name in nodes)
        pairs = [(old[0], old[1]), (old[2], new[2]), (new[0], new[1])]
        ways = [*pairs, *(pair[::-1] for pair in pairs)]
        async with trio.open_nursery() as nursery:
            for sender, receiver in ways:
                nursery.start_soon(mesh.call, waiting_keys.send, sender, receiver)
        for sender, receiver in ways:
            await nodes[mesh.lookup(sender).name].wait_said(f"has delivered to {receiver}.")
            assert await mesh.call(waiting_keys.add, receiver, 0) == 1


async def test_each_release_reads_the_saved_answers_of_the_other(each_release):
    notes = CallNotes(are_complete=True)
    notes.put(b"a caller", 1, Note(outcome=Outcome.ANSWERED, answer=b"\x07", target=1, key_checksum=2))
    notes.note_id_read()
    environ = {**environment(), "PYTHONPATH": str(each_release)}
    command = [sys.executable, "-P", "-c", REWRITE_NOTES]
    done = await trio.run_process(command, stdin=notes.to_bytes(), env=environ, capture_stdout=True)
    rewritten = CallNotes(done.stdout, are_complete=True)
    assert rewritten.are_complete
    assert rewritten.match(b"a caller", b"", 1)[1] == Note(outcome=Outcome.ANSWERED, answer=b"\x07", target=1)
