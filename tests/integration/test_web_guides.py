"""What the guides show for a web server works under hypercorn: the unit, its status, the admin port, a process pool."""

import configparser
import json
import re
import shlex
import shutil
import signal
import sys
from pathlib import Path

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started, swimring
from tests.support.web.web_workers import wait_workers, web_server

PAGES = Path(__file__).parents[2] / "docs" / "howto"


def block_of(page, kind):
    return re.search(rf"```{kind}\n(.*?)```", (PAGES / f"{page}.md").read_text(), re.DOTALL)[1]


def command_of_unit():
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(block_of("run-in-a-web-server", "ini"))
    arguments = shlex.split(unit["Service"]["ExecStart"].replace("800%i", "0"))[1:]
    return sys.executable, "-m", "hypercorn", *arguments


async def curl(*arguments):
    done = await trio.run_process(["curl", "-fsS", "--noproxy", "*", *arguments], capture_stdout=True)
    return done.stdout.decode()


@pytest.mark.skipif(shutil.which("systemctl") is None, reason="no systemd")
async def test_the_unit_can_be_enabled(tmp_path):
    units = tmp_path / "etc/systemd/system"
    units.mkdir(parents=True)
    (units / "web@.service").write_text(block_of("run-in-a-web-server", "ini"))
    await trio.run_process(["systemctl", "--root", tmp_path, "enable", "web@1"], capture_stderr=True)
    assert (units / "multi-user.target.wants/web@1.service").is_symlink()


async def test_the_unit_serves_with_the_settings_of_its_environment_and_can_be_watched(tmp_path, cluster):
    (tmp_path / "web.py").write_text(block_of("run-in-a-web-server", "python"))
    admin = f"127.0.0.1:{free_port()}"
    variables = {"SWIMRING_CLUSTER": cluster, "SWIMRING_NAME": "unit", "SWIMRING_ADMIN": admin}
    with trio.fail_after(HANGS):
        async with started(command=command_of_unit(), cwd=tmp_path, environ=environment() | variables) as server:
            [(_, port)] = await wait_workers(server, 1)
            assert await curl("-X", "POST", f"127.0.0.1:{port}/visits/home") == "1"
            assert json.loads(await curl(f"{admin}/readyz")) == {"stage": "serving"}
            assert 'method="count"' in await curl(f"{admin}/metrics")
            assert "<html" in await curl(f"{admin}/")
            assert "unit" in (await swimring("members", "--cluster", cluster))[1]
            server.signal(signal.SIGTERM)
            assert await server.wait_ended() == 0


async def test_a_failed_start_of_the_unit_has_a_failing_status(tmp_path):
    (tmp_path / "web.py").write_text(block_of("run-in-a-web-server", "python"))
    wrong = environment() | {"SWIMRING_PROFILE": "lunar"}
    with trio.fail_after(HANGS):
        async with started(command=command_of_unit(), cwd=tmp_path, environ=wrong) as server:
            assert await server.wait_ended() == 1
            assert "profile: found 'lunar'" in server.said


async def test_the_process_pool_works_in_a_worker_of_hypercorn(tmp_path, cluster):
    (tmp_path / "primes.py").write_text(block_of("run-blocking-work", "python"))
    (tmp_path / "web.py").write_text(
        "from fastapi import FastAPI\nfrom primes import app\nfrom swimring import asgi\n"
        f"web = FastAPI(lifespan=asgi.lifespan(app, cluster={cluster!r}))\n"
    )
    with trio.fail_after(HANGS):
        async with web_server(f"{tmp_path}/web.py:web") as server:
            await wait_workers(server, 1)
            status, out, err = await swimring("call", "primes", "count", "below=100", "--cluster", cluster)
            assert (status, out.strip()) == (0, "25"), err
