"""``swimring run --workers``: several nodes under one process."""

from __future__ import annotations

import os
import random
import re
import signal
from collections import Counter
from contextlib import asynccontextmanager

import trio

from swimring.admin.config import Kind
from swimring.admin.options.config_sources import OPTIONS
from swimring.cli.running.workers import worker_addresses, worker_flags
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import HELLO, environment, running, started, swimring_json


def test_each_worker_has_its_own_name_ports_and_paths() -> None:
    settings = {
        "name": "n", "listen": "10.0.0.1:7979", "advertise": "10.0.0.1", "admin": "auto", "join": ("a:1", "b:2"),
        "state": "/var/x", "weight": 3, "insecure": True, "zone": "z", "workers": 2,
    }  # fmt: skip
    flags = " ".join(worker_flags(settings, {"name", "listen", "join", "insecure", "workers"}, 2))
    assert flags == (
        "--advertise 10.0.0.1 --insecure --join a:1 --join b:2 --listen 10.0.0.1:7980 --name n-2 --state /var/x/2 "
        "--workers 1"
    )


def test_workers_use_consecutive_ports_from_the_default_one() -> None:
    settings = {"listen": "10.0.0.1", "admin": "10.0.0.1"}
    for number, told in ((1, "10.0.0.1:8079 10.0.0.1:7979"), (3, "10.0.0.1:8081 10.0.0.1:7981")):
        admin, listen = told.split()
        expected = ["--admin", admin, "--listen", listen, "--workers", "1"]
        assert worker_flags(settings, set(), number) == expected
    assert worker_flags({"listen": "10.0.0.1:0"}, set(), 3)[:2] == ["--listen", "10.0.0.1:0"]


def test_workers_join_each_other_and_the_seeds_of_a_node_without_settings() -> None:
    addresses = worker_addresses("0.0.0.0:9000", 3)
    flags = worker_flags({"listen": "0.0.0.0:9000", "join": ("10.0.0.9:7979",)}, {"listen", "join"}, 2, addresses)
    assert " ".join(flags) == (
        "--join 127.0.0.1:9000 --join 127.0.0.1:9002 --join 10.0.0.9:7979 --listen 0.0.0.0:9001 --workers 1"
    )
    assert "127.0.0.1:7979" in worker_flags({"listen": "127.0.0.1:9000", "join": ()}, set(), 1, addresses)
    assert len({address.port for address in worker_addresses("127.0.0.1:0", 5)} - {0}) == 5
    assert worker_addresses(None, 3) == []


async def test_killed_workers_are_restarted_and_all_are_drained_together(cluster: str) -> None:
    with trio.fail_after(HANGS):
        options = ("--workers", "2", "--listen", "127.0.0.1:0", "--cluster", cluster, "--name", "w")
        async with started("run", HELLO, *options) as owner:
            first = await owner.wait_said("* w-1 serves at ")
            second = await owner.wait_said("* w-2 serves at ")
            pid = re.search(r"process (\d+)", first)
            address = re.search(r"serves at ([^ ,]+)", second)
            assert pid
            assert address
            owner.signal(signal.SIGHUP)
            await owner.wait_said("nothing to reload")
            os.kill(int(pid[1]), signal.SIGKILL)
            await owner.wait_said("worker 1 has ended, status -9: it is started again in 0.5 s")
            owner.said = ""
            await owner.wait_said("* w-1 serves at ")
            members = await swimring_json("members", "--join", address[1])
            assert {(one["name"], one["status"]) for one in members} == {("w-1", "alive"), ("w-2", "alive")}
            owner.signal(signal.SIGTERM)
            assert await owner.wait_ended() == 0
            assert "Traceback" not in owner.said


PROGRAM = """
from contextlib import asynccontextmanager
import trio
from swimring import NodeView, Request, Service

app = Service("counter")
counters = app.own_keys(int, replicas=1)

@app.resource
@asynccontextmanager
async def database(node: NodeView):
    {opening}
    yield

@app.on("add", once=False)
async def add(request: Request) -> tuple[int, str]:
    own = counters.of(request)
    own.state += 1  # without a checkpoint: only a hand-off in good order keeps it
    return own.state, "{version}"
"""


class Deployment:
    """Two workers whose program can be changed, with a client that counts on 40 keys."""

    def __init__(self, file) -> None:
        self.file = file
        self.counts = Counter()

    def write(self, version: str, opening: str = "pass") -> None:
        self.file.write_text(PROGRAM.format(version=version, opening=opening))

    async def deploy(self, version: str, opening: str = "pass", *, until: str) -> str:
        self.write(version, opening)
        self.parent.said = ""
        self.parent.signal(signal.SIGUSR2)
        await self.parent.wait_said(until)
        return self.parent.said

    async def add(self, key: str) -> str:
        count, version = await self.mesh.request({"ns": "counter", "cmd": "add", "key": key})
        self.counts[key] += 1
        assert count == self.counts[key]
        return version

    async def versions(self) -> set[str]:
        return {await self.add(f"quiet-{number}") for number in range(32)}

    async def load(self, key: str) -> None:
        dice = random.Random(key)  # with equal pauses, all keys would rest at the same time
        while True:
            await self.add(key)
            await trio.sleep(dice.uniform(0, 0.15))


@asynccontextmanager
async def deployed(folder, cluster: str):
    deployment = Deployment(folder / "program.py")
    deployment.write("old")
    options = ("--workers", "2", "--listen", "127.0.0.1:0", "--cluster", cluster, "--name", "w", "--admin", "off")
    with trio.fail_after(HANGS):
        async with started("run", "program:app", *options, cwd=folder) as deployment.parent:
            first = await deployment.parent.wait_said("* w-1 serves at ")
            await deployment.parent.wait_said("* w-2 serves at ")  # or the line could count as one of a deploy
            async with connect(re.search(r"serves at ([^ ,]+)", first)[1]) as deployment.mesh:
                await deployment.mesh.wait_ring(nodes=2)
                assert await deployment.versions() == {"old"}
                async with trio.open_nursery() as nursery:
                    for number in range(8):
                        nursery.start_soon(deployment.load, f"busy-{number}")
                    yield deployment
                    nursery.cancel_scope.cancel()
            deployment.parent.signal(signal.SIGTERM)
            assert await deployment.parent.wait_ended() == 0


async def test_sigusr2_replaces_the_workers_one_at_a_time_and_no_call_fails(tmp_path, cluster: str) -> None:
    async with deployed(tmp_path, cluster) as deployment:
        before = deployment.counts.total()
        said = await deployment.deploy("the new", until="all workers are replaced")
        steps = re.findall(r"\* (worker \d has left|w-\d serves)", said)
        assert steps == ["worker 1 has left", "w-1 serves", "worker 2 has left", "w-2 serves"]
        assert deployment.counts.total() > before
        assert await deployment.versions() == {"the new"}


async def test_workers_go_on_if_the_new_program_does_not_start_until_it_is_repaired(tmp_path, cluster: str) -> None:
    async with deployed(tmp_path, cluster) as deployment:
        for opening, reason in [("(", "SyntaxError"), ("raise OSError('no database')", "OSError: no database")]:
            said = await deployment.deploy("broken", opening, until="the program does not start")
            assert reason in said
            assert "has left" not in said

        hangs = "print('waits', flush=True); await trio.sleep_forever()"
        await deployment.deploy("hanging", hangs, until="0  | waits")

        # What the trial cannot find costs one worker. Its status is that of wrong settings, and ends no other one.
        late = "import os; node.name == 'w-1' and os._exit(2)"
        await deployment.deploy("late", late, until="the new worker 1 has ended")
        assert await deployment.versions() == {"old"}

        await deployment.deploy("repaired", until="all workers are replaced")
        assert await deployment.versions() == {"repaired"}


async def test_a_single_node_survives_sigusr2(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", cluster) as node:
            await node.wait_address()
            node.signal(signal.SIGUSR2)
            await node.wait_said("needs --workers 2 or more")
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0


READS_ITS_INPUT = """
import subprocess, swimring
print("cat ends with", subprocess.run("cat").returncode)
app = swimring.Service("tools")
"""


async def test_workers_get_each_flag_and_their_subprocesses_an_empty_input(tmp_path, cluster: str) -> None:
    (tmp_path / "program.py").write_text(READS_ITS_INPUT)
    (tmp_path / "swimring.toml").write_text("admin-write = true")  # which fails without a token
    switches = [f"--{name}=false" for name, option in OPTIONS.items() if option.kind is Kind.BOOLEAN]
    options = "--workers", "2", "--listen", "127.0.0.1:0", "--cluster", cluster, "--name", "w", "--zone=-a"
    with trio.fail_after(HANGS):
        async with started("run", "program.py", *options, *switches, cwd=tmp_path) as parent:
            await parent.wait_said("cat ends with 0")
            await parent.wait_said("* w-2 serves at ")
            parent.signal(signal.SIGTERM)
            assert await parent.wait_ended() == 0


async def test_an_error_of_the_import_reaches_the_hook_with_only_the_programs_frames(tmp_path) -> None:
    hook = "lambda *error: (print('tracked'), sys.__excepthook__(*error))"
    (tmp_path / "program.py").write_text(f"import sys\nsys.excepthook = {hook}\nimport not_installed")
    with trio.fail_after(HANGS):
        async with started("run", "program:app", cwd=tmp_path) as node:
            assert await node.wait_ended() == 1  # at status 2, a parent would not try again
            assert "tracked" in node.said
            assert re.findall(r'File "(.*)"', node.said) == [str(tmp_path / "program.py")]


IMPORTS_LATE = """
import parts, swimring
lazy import prices, parts.tax
app = swimring.Service("shop")

@app.on("releases")
async def releases(request: swimring.Request) -> list[str]:
    return [prices.RELEASE, parts.tax.RELEASE]
"""


async def test_a_node_imports_from_its_own_release_after_the_link_has_moved(tmp_path, cluster: str) -> None:
    for release in "old", "new":
        (tmp_path / release / "parts").mkdir(parents=True)
        (tmp_path / release / "shop.py").write_text(IMPORTS_LATE)
        for module in "prices", "parts/__init__", "parts/tax":
            (tmp_path / release / f"{module}.py").write_text(f"RELEASE = {release!r}")
    (link := tmp_path / "current").symlink_to("old")
    environ = environment()
    environ["PYTHONPATH"] += f"{os.pathsep}{link}"
    command = "run", "shop:app", "--listen", "127.0.0.1:0", "--cluster", cluster, "--admin", "off"
    with trio.fail_after(HANGS):
        async with started(*command, cwd=tmp_path, environ=environ) as node, connect(await node.wait_address()) as mesh:
            link.unlink()
            link.symlink_to("new")
            assert await mesh.request({"ns": "shop", "cmd": "releases"}) == ["old", "old"]
