"""A chaos test of `log_tail.py`: ``pytest examples/test_log_tail.py --swimring-seeds 20``."""

from collections import defaultdict
from contextlib import nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from examples.log_tail import agent, gateway, log_file, tail_all
from swimring import CallError, Node, Service
from swimring.testing import SimCluster

LINES = [f"line {number}" for number in range(20)]
AGENTS = ["n4", "n5", "n6"]


async def write_log(path: Path) -> None:
    for line in LINES:
        for part in (line, "\n"):  # an agent also finds unfinished lines
            async with await trio.open_file(path, "a") as file:
                await file.write(part)
            await trio.sleep(1)


async def read_logs(node: Node) -> dict[str, list[str]]:
    """Read until each agent has sent its last line. After a break, go on through any gateway."""
    logs: dict[str, list[str]] = defaultdict(list)
    offsets: dict[str, int] = {}
    while True:
        with suppress(CallError):
            async with node.open(tail_all, None, offsets) as lines:
                async for line in lines:
                    logs[line.node].append(line.text)
                    offsets[line.node] = line.end
                    if all(LINES[-1] in logs[name] for name in AGENTS):
                        return logs
        await trio.sleep(1)


async def start_and_break_nodes(cluster: SimCluster, folder: str) -> None:
    files = [log_file.opened_by(lambda node: nullcontext(Path(folder, node.name)))]
    gateways = await cluster.start(2, gateway)
    agents = await cluster.start(2, agent, resources=files)
    for victim in (agents[0], *gateways):
        await trio.sleep(4)
        victim.crash()
        await victim.restart()
    with cluster.partition(agents[1], gateways):
        await trio.sleep(10)
    await agents[0].drain()
    await agents[0].restart()
    await cluster.start(1, agent, resources=files)


async def test_each_line_arrives_once_and_in_order(cluster: SimCluster) -> None:
    (reader,) = await cluster.start(1, Service("reader"))
    with TemporaryDirectory() as folder, trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_and_break_nodes, cluster, folder)
            for name in AGENTS:
                nursery.start_soon(write_log, Path(folder, name))
            assert await read_logs(reader.node) == dict.fromkeys(AGENTS, LINES)
        await cluster.nothing_left()  # the reader has left, so no node has a stream or a task for it
