"""The methods for many keys, between real processes of today and of the previous release."""

import sys

import pytest
import trio

from tests.compatibility.conftest import ROOT
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

SERVICE = """
from swimring.recipes import KeyValue

app = KeyValue("numbers", int, replicas=0)
"""
CALLER = """
import asyncio, sys
from swimring.client import connect
from store import app

async def main():
    values = {f"k{number}": number for number in range(200)}
    async with connect(sys.argv[1]) as mesh:
        await app.put(mesh, "first", 1)
        await app.put_many(mesh, values)
        print(await app.get_many(mesh, values) == values, await app.delete_many(mesh, values))
        print(mesh.counters()["retries"])

asyncio.run(main())
"""


@pytest.mark.parametrize(("caller", "node"), [("today", "previous"), ("previous", "today")])
async def test_many_keys_are_written_and_read_without_a_retry(previous, tmp_path, caller, node):
    sources = {"today": ROOT, "previous": previous}
    variables = {name: {**environment(), "PYTHONPATH": str(source)} for name, source in sources.items()}
    (tmp_path / "store.py").write_text(SERVICE)
    options = "--listen", "127.0.0.1:0", "--admin", "off", "--join", "127.0.0.1:1"
    with trio.fail_after(HANGS):
        async with started("run", "store:app", *options, cwd=tmp_path, environ=variables[node]) as running:
            command = sys.executable, "-c", CALLER, await running.wait_address()
            done = await trio.run_process(command, cwd=tmp_path, env=variables[caller], capture_stdout=True)
    assert done.stdout.decode().split() == ["True", "200", "0"]
