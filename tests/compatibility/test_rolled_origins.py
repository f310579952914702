"""Reminders that store the span which has set them move between release 0.10 and today."""

import re
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from swimring.builtin import describe
from swimring.client import connect
from tests.compatibility.conftest import RELEASES
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.releases import traced_reminders
from tests.support.suite.hanging import HANGS


@pytest.mark.parametrize("each_release", [RELEASES[9]], indirect=True)
async def test_traced_reminders_keep_their_data_and_ids_in_a_roll_and_a_rollback(each_release, tmp_path):
    options = {"program": Path(traced_reminders.__file__), "storage": f"sqlite:///{tmp_path}/keys.db"}
    address, nodes, messages = "127.0.0.1:1", [], []
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(3 * HANGS))
        for name, source in ("old", each_release), ("new", ROOT), ("back", each_release):
            node = await start(stack, source, name, address, **options)
            address = await node.wait_address()
            async with connect(address) as mesh:
                if nodes:
                    while [describe(one)["takes"] for one in mesh.members].count("all") != 2:
                        await mesh.wait_changed(mesh.members)
                    nodes[-1].signal(signal.SIGTERM)
                    assert await nodes[-1].wait_ended() == 0
                for service in "disk", "memory":
                    await mesh.request({"ns": service, "cmd": "post", "key": name})
                    messages.append(f"{service}/{name}")
            for message in messages:
                await node.wait_said(f"sends {message}.")
            nodes.append(node)
    sent = {pair for node in nodes for pair in re.findall(r"<(.+)> sends (\S+)\.", node.said)}
    assert sorted(message for _id, message in sent) == sorted(messages)
