"""Missing keys on a real node: the blocking client and the ``state`` commands."""

from contextlib import AsyncExitStack

import pytest
import trio

from swimring import NoSuchKey
from swimring.client import connect_blocking
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.state.trips import Trips
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import swimring

PROGRAM = ROOT / "tests/support/state/trips.py"


@pytest.mark.slow
async def test_clients_and_commands_tell_a_missing_key_from_a_stored_one(tmp_path):
    trips = Trips()

    def call():
        with connect_blocking(address, cluster="rolled") as mesh:
            mesh.call(trips.begin, "a", "ada")
            assert not mesh.call(trips.ask, "t")
        check_missing("t")

    def check_missing(key):
        with connect_blocking(address, cluster="rolled") as mesh, pytest.raises(NoSuchKey):
            mesh.call(trips.show, key)

    async def state(*arguments, status=0):
        ended, out, err = await swimring("state", *arguments, "--join", address, "--cluster", "rolled")
        assert ended == status, err
        return out

    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(3 * HANGS))
        node = await start(stack, ROOT, "n1", "127.0.0.1:1", program=PROGRAM, storage=tmp_path / "trips.db")
        address = str(await node.wait_address())
        await trio.to_thread.run_sync(call)
        await state("show", "trips", "t", status=1)
        await state("check", f"{PROGRAM}:app")
        (tmp_path / "export").write_text(await state("export", "trips"))
        await state("delete", "trips", "a")
        await trio.to_thread.run_sync(check_missing, "a")  # the import finds the key open
        await state("import", str(tmp_path / "export"))
        assert await state("list", "trips") == "a\n"
