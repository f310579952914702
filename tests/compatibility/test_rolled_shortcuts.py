"""`get_many` and `people` between the previous release and today, under an access file, which refuses nothing."""

import sys

import pytest
import trio

from tests.compatibility.conftest import ROOT
from tests.support.access.access_teams import ACCESS, SECRET, teams  # noqa: F401 - a fixture
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

RULES = """
[services.numbers]
run_by = "inventory"
allow.batch = ["put_many", "get_many"]

[services.room]
run_by = "inventory"
allow.batch = ["join", "feed"]
"""
SERVICES = """
from swimring.recipes import KeyValue, Presence

numbers, room = KeyValue("numbers", int, replicas=0), Presence("room", str)
app = [numbers, room]
"""
CALLER = """
import asyncio, os, sys
from swimring import TlsSettings
from swimring.client import connect
from services import numbers, room

async def main():
    values = {f"k{number}": number for number in range(600)}
    tls = TlsSettings(**{name: os.environ[f"SWIMRING_TLS_{name.upper()}"] for name in ("cert", "key", "ca")})
    async with connect(sys.argv[1], secret=os.environ["SWIMRING_SECRET"], tls=tls) as mesh:
        await numbers.put_many(mesh, values)
        async with room.join(mesh, "lobby", "ada", "Ada"):
            await room.people(mesh, "lobby")
            before = mesh.counters()["calls"]
            assert await numbers.get_many(mesh, values) == values
            assert await room.people(mesh, "lobby") == {"ada": "Ada"}
            print(mesh.counters()["calls"] - before)

asyncio.run(main())
"""


@pytest.mark.parametrize(("caller", "node"), [("today", "previous"), ("previous", "today")])
async def test_both_releases_take_shortcuts(teams, previous, tmp_path, caller, node):  # noqa: F811
    def variables(release, team):
        files = {
            f"SWIMRING_TLS_{one.upper()}": str(getattr(teams[team], one)) for one in ("cert", "key", "ca", "access")
        }
        source = previous if release == "previous" else ROOT
        return {**environment(), "PYTHONPATH": str(source), "SWIMRING_SECRET": SECRET, **files}

    teams.write(ACCESS + RULES)
    (tmp_path / "services.py").write_text(SERVICES)
    run = "run", "services:app", "--listen", "127.0.0.1:0", "--admin", "off", "--join", "127.0.0.1:1"
    with trio.fail_after(HANGS):
        async with started(*run, cwd=tmp_path, environ=variables(node, "inventory")) as running:
            command = sys.executable, "-c", CALLER, await running.wait_address()
            done = await trio.run_process(command, cwd=tmp_path, env=variables(caller, "batch"), capture_stdout=True)
    assert int(done.stdout) == 4
    assert "may not call" not in running.said
