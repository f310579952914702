"""A real gateway outlives callers that leave early. Each seed adds 40 of them: ``--seeds 250`` runs 10,000."""

from collections import Counter

import trio

from swimring import open_node
from tests.support.calls import gateway_service as lines
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started

RUN = "run", "tests.support.calls.gateway_service:app", "--listen", "127.0.0.1:0", "--admin", "off"


async def leave_early(gateway, handler, times):
    for _ in range(times):
        with trio.fail_after(HANGS):
            async with gateway.open(handler) as call:
                if handler is lines.first:
                    assert await call.result()
                elif handler is lines.replied:
                    assert await (await call.result()).streams["lines"].receive()
                else:
                    assert await anext(call)


async def test_a_gateway_has_as_many_tasks_after_its_callers_have_left_early(pytestconfig):
    times = 10 * (pytestconfig.getoption("--seeds") or 1)
    root = pytestconfig.rootpath
    async with started(*RUN, "--name", "backend", "--join", "127.0.0.1:1", cwd=root) as backend:
        address = await backend.wait_address()
        async with (
            started(*RUN, "--name", "gateway", "--join", address, cwd=root),
            open_node(name="caller", cluster="lines", listen="127.0.0.1:0", join=[address]) as node,
        ):
            with trio.fail_after(HANGS):
                await node.wait_ring(lines.app, nodes=2)
                peers = node.peer("gateway"), node.peer("backend")
                await peers[0].call(lines.tasks)
                await peers[0].call(lines.first)  # all connections exist before the count
                before = [await peer.call(lines.tasks) for peer in peers]
            async with trio.open_nursery() as nursery:
                for handler in (lines.dropped, lines.closed, lines.replied, lines.first):
                    nursery.start_soon(leave_early, peers[0], handler, times)
            for peer, earlier in zip(peers, before, strict=True):
                with trio.move_on_after(HANGS):  # the last calls may still be ending
                    while len(later := await peer.call(lines.tasks)) > len(earlier):
                        pass
                assert len(later) <= len(earlier), Counter(later) - Counter(earlier)
