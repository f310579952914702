"""A node of release 0.3 saves and deletes keys with records and indexes, while a cluster is rolled back and forth."""

import json
import signal
import sys
from pathlib import Path

import pytest
import trio

from swimring import StateUnavailable
from swimring.ownership.expiry import clean_up
from swimring.storage import open_storage
from tests.compatibility.conftest import RELEASES, extract
from tests.support.databases.fail_over import open_nodes, refusal_of
from tests.support.releases import notebooks
from tests.support.system.processes import environment, started, swimring

pytestmark = pytest.mark.release

PROGRAM = Path(notebooks.__file__).read_text()
KEYS = [f"k{number:02}" for number in range(20)]


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
async def test_records_stay_or_end_with_their_keys_and_no_search_or_export_lacks_any(
    kind, request, tmp_path, monkeypatch
):
    monkeypatch.setattr(clean_up, "SWEEP_INTERVAL", 0.2)
    where = str(tmp_path / "notebooks.sqlite")
    if kind == "postgresql":
        where = (postgres := request.getfixturevalue("postgres")).url(postgres.new_database())
    release = extract(RELEASES[2], tmp_path / "release", "swimring")
    (release / "notebooks.py").write_text(PROGRAM)
    of_release = {"cwd": release, "environ": {**environment(), "PYTHONPATH": str(release)}}

    async def old_export(key, address):
        command = sys.executable, "-m", "swimring", "state", "export", "notebooks", "--prefix", key, "--join", address
        options = {"capture_stdout": True, "capture_stderr": True, "check": False}
        return await trio.run_process(command, cwd=release, env=of_release["environ"], **options)

    async with open_nodes(1, notebooks.app, storage=where, gradual=False) as (node,):
        address = str(node.me.address)
        for key in KEYS:
            await node.call(notebooks.give, key, "ada")
            await node.call(notebooks.write, key, key)
        refused = await old_export(KEYS[0], address)
        assert (refused.returncode != 0, b"this key has records" in refused.stderr) == (True, True)

        run = "run", "notebooks:app", "--name", "old", "--listen", "127.0.0.1:0", "--admin", "off"
        async with started(*run, "--join", address, "--storage", where, **of_release) as old:
            await node.wait_ring("notebooks", nodes=2)
            at_old = []
            while len(at_old) < 2:  # it takes its share gradually
                at_old = [key for key in KEYS if not await node.call(notebooks.give, key, "bob")]
            deleted, saved, *_ = at_old
            await node.call(notebooks.delete, deleted)
            why = await refusal_of(node, lambda one: one.find(notebooks.notebooks, {"user": "bob"}), StateUnavailable)
            assert "old does not declare this index" in why
            status, out, err = await swimring("state", "export", "notebooks", "--prefix", saved, "--join", address)
            assert (status, "exported" in out, "has records" in err) == (1, False, True)
            old.signal(signal.SIGTERM)
            assert await old.wait_ended() == 0, old.said

        remaining = [key for key in KEYS if key != deleted]
        assert [*(await node.find(notebooks.notebooks, {"user": "bob"})).states] == remaining
        assert [await node.call(notebooks.read, key) for key in KEYS] == [[key] * (key != deleted) for key in KEYS]
        async with open_storage(where, cluster="notebooks") as storage:
            while len((await storage.read_lives("notebooks", None)).items) > len(remaining):  # noqa: ASYNC110 - no event
                await trio.sleep(0.2)
        out = (await swimring("state", "export", "notebooks", "--prefix", saved, "--join", address))[1]
        assert json.loads(out.splitlines()[1]) == {"key": saved, "records": [["notes", 1, saved]]}
