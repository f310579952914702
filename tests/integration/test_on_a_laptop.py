"""README's programs and a walk through ``swimring dev``.

On Linux the commands run in both imitations. On another system, as in `tests.laptops`, they run as they are.
"""

import asyncio
import os
import re
import subprocess
import sys
import sysconfig
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
import httpx
import pytest
import trio

from swimring.client import connect
from tests.support.laptops.beds import MACOS, ROOT, WINDOWS
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started

pytestmark = pytest.mark.slow

LIKES = """
from swimring import Channel, Request, Service

app = Service("likes")
likes = app.own_keys(int, durable=True)

@app.on("like", once=True)
async def like(request: Request) -> int:
    likes.of(request).state += 1
    return likes.of(request).state

@app.on("total")
async def total(channel: Channel[int, int]) -> int:
    print("Zürich ✓")
    return sum([item async for item in channel])
"""
KILL = 9


class Laptop:
    def __init__(self, folder, imitation):
        self.folder = folder
        self.variables = {**os.environ, "PYTEST_ADDOPTS": "", "PYTHONHASHSEED": ""}
        self.variables["PATH"] = sysconfig.get_path("scripts") + os.pathsep + os.environ["PATH"]
        if imitation is not None:
            self.variables["PYTHONPATH"] = str(imitation)

    def save(self, name, text):
        (self.folder / name).write_text(text, "utf-8")

    def save_from_readme(self, name):
        self.save(name, re.search(rf"(?s)(# {name}\n.*?)```", (ROOT / "README.md").read_text("utf-8"))[1])

    async def run(self, line, *, status=0, stdin=b""):
        """Type a line into the shell, and return its output."""
        place = {"shell": True, "cwd": self.folder, "env": self.variables}
        streams = {"stdin": stdin, "capture_stdout": True, "stderr": subprocess.STDOUT}
        with trio.fail_after(HANGS):
            done = await trio.run_process(line, check=False, **place, **streams)
        output = done.stdout.decode(errors="replace").replace("\r", "").strip()
        assert done.returncode == status, output
        return output

    @asynccontextmanager
    async def dev(self, *options):
        with trio.fail_after(HANGS):
            variables = {**self.variables, "PYTHONIOENCODING": "utf-8"}
            async with started("dev", "likes.py:app", *options, cwd=self.folder, environ=variables) as dev:
                yield dev


@pytest.fixture(params=[MACOS, WINDOWS] if sys.platform == "linux" else [None], ids=lambda one: one and one.name)
def laptop(request, tmp_path):
    (folder := tmp_path / "my café").mkdir()
    return Laptop(folder, request.param)


async def serving(dev, label):
    line = await dev.wait_said(f"* {label} serves at ")
    return re.search(r"at (?P<address>\S+), process (?P<pid>\d+), dashboard at (?P<url>\S+)", line)


async def like(address, *, keys=1, rounds=1, half_way=lambda: None):
    """Like some keys at once, and return their last counts."""
    counts = {}

    async def like_one(number):
        for done in range(rounds):
            if (number, done) == (0, rounds // 2):
                half_way()
            counts[number] = await mesh.request({"ns": "likes", "cmd": "like", "key": f"k{number}"}, once=True)

    async with connect(address) as mesh, anyio.create_task_group() as tasks:
        for number in range(keys):
            tasks.start_soon(like_one, number)
    return set(counts.values())


async def test_the_stream_between_two_nodes_is_cancelled_on_both(laptop):
    laptop.save_from_readme("ticks.py")
    assert (await laptop.run("python ticks.py")).endswith("tick from far\nfinally on far\ncancelled on near")


async def test_the_chaos_test_finds_its_bug_and_the_printed_command_repeats_it(laptop):
    laptop.save_from_readme("test_pay.py")
    report = await laptop.run("pytest -q test_pay.py --swimring-explore", status=1)
    assert "fails with a crash after test_pay.py:16" in report
    command = re.search(r"to see it again:\n +(.*pytest .*)", report)[1]
    again = await laptop.run(command, status=1)
    assert re.search(r"(?m)^nodes: 3, .*", report)[0] in again  # with the digest of the run
    assert command in again


async def test_dev_serves_all_callers_and_keeps_the_counts_through_a_kill_a_restart_and_a_reload(laptop, cluster):
    laptop.save("likes.py", LIKES)
    laptop.save("numbers", "1\n2\n")
    port = free_port()
    async with laptop.dev("--cluster", cluster, "--http", str(port)) as dev, httpx.AsyncClient(trust_env=False) as web:
        first, second, last = [await serving(dev, label) for label in ("n1", "n2", "n3")]
        web.timeout = None
        call = f"swimring call likes {{}} --key post --join {first['address']} --within {HANGS}".format
        assert await laptop.run(call("like")) == "1"
        assert (await web.post(f"http://127.0.0.1:{port}/likes/like?key=post")).json() == 2
        assert "<html" in (await web.get(first["url"])).text
        assert "swimring_" in (await web.get(f"{first['url']}metrics")).text

        total = call("total --file -")
        assert await laptop.run(total, stdin=b"1\n2\n") == "3"
        assert await laptop.run(f"{total} < numbers") == "3"
        assert await laptop.run(total, stdin=subprocess.DEVNULL) == "0"
        await dev.wait_said("Zürich ✓")

        kill = partial(os.kill, int(last["pid"]), KILL)
        assert await like(first["address"], keys=20, rounds=10, half_way=kill) == {10}
        await dev.wait_said("n3 has ended")
        await kill_and_wait_for_nodes(dev, first, second)

    async with laptop.dev("--cluster", cluster, "-n", "1", "--reload") as dev:
        node = await serving(dev, "n1")
        assert await trio.to_thread.run_sync(asyncio.run, like(node["address"], keys=20)) == {11}
        laptop.save("likes.py", LIKES.replace("+= 1", "+= 9"))
        await dev.wait_said("n1 has ended, status 0")
        await dev.wait_said("* reloaded")
        assert await like(node["address"]) == {20}
        await kill_and_wait_for_nodes(dev, node)


async def kill_and_wait_for_nodes(dev, *nodes):
    """The time-line of a node's dashboard is a response that ends only with the node."""
    async with httpx.AsyncClient(trust_env=False, timeout=None) as web, AsyncExitStack() as stack:
        responses = [await stack.enter_async_context(web.stream("GET", f"{node['url']}api/events")) for node in nodes]
        dev.process.kill()
        for response in responses:
            assert response.headers["content-type"].startswith("text/event-stream")
            with suppress(httpx.TransportError):
                await response.aread()
