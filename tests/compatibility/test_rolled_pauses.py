"""The law of pauses in a rollback to the previous release, and in the roll from it. Links take the same way."""

import json
import signal

import pytest

from swimring.client import connect
from swimring.tracing import Trace, use_trace
from tests.compatibility.conftest import ROOT
from tests.compatibility.test_money_in_processes import open_bank
from tests.support.releases import paused_queues as program
from tests.support.releases.paused_queues import edit, wait_done
from tests.support.system.processes import swimring

pytestmark = pytest.mark.slow

CENTURY = 100 * 365 * 86_400
STEPS = {  # on today's node, on the previous one, and on today's again
    "paused": ("pause append", "append", "resume"),
    "paused while empty": ("pause", "append append", "resume"),
    "ended by the old node": ("pause append", "0", "append"),
    "deferred for good": ("", f"{CENTURY} append append", "0"),
    "deferred, then resumed": ("", f"{CENTURY} append append", "resume"),
}


async def test_a_pause_outlasts_the_previous_release_unless_that_ends_it(previous, tmp_path):
    async def stop(node):
        node.signal(signal.SIGTERM)
        assert await node.wait_ended() == 0, node.said

    async with open_bank(tmp_path) as bank:
        new = await bank.start(ROOT, program=program)
        async with connect(await new.wait_address(), cluster="wallets") as mesh:
            with use_trace(Trace(trace_id="1" * 32, span_id="1" * 16, flags=1)):
                for key, (steps, _, _) in STEPS.items():
                    await mesh.call(edit, key, steps)
        old = await bank.start(previous, program=program)
        async with connect(await new.wait_address(), cluster="wallets") as mesh:
            await mesh.wait_ring("wallets", nodes=2)
            others = {mesh.lookup(key, "wallets").name: key for key in (f"other {number}" for number in range(30))}
            for key in others.values():
                await mesh.call(edit, key, "append")
        join = "--json", "--join", await old.wait_address()
        status, out, *_ = await swimring("state", "pause", "wallets", "jobs", "--prefix", "other", *join)
        counts = json.loads(out)
        assert (status, counts["changed"], [each["key"] for each in counts["failed"]]) == (1, 1, [others["n1"]])

        await stop(new)
        async with connect(await old.wait_address(), cluster="wallets") as mesh:
            for key, (_, steps, _) in STEPS.items():
                await mesh.call(edit, key, steps)
            await mesh.call(wait_done, "ended by the old node", 1)

        new = await bank.start(ROOT, program=program)
        await stop(old)
        async with connect(await new.wait_address(), cluster="wallets") as mesh:
            for key, (_, _, steps) in STEPS.items():
                assert await mesh.call(wait_done, key, 0) == (key == "ended by the old node"), key
                await mesh.call(edit, key, steps)
                assert await mesh.call(wait_done, key, 2) == 2, key
        _, out, *_ = await swimring("state", "export", "wallets", "--join", await new.wait_address())
        assert '["jobs", 1' in out
        assert '["swimring.link.' not in out
