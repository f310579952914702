"""The previous release and today's start on each other's layouts, from the database and from a member."""

import sys
from dataclasses import make_dataclass

import pytest
import trio

from swimring import ConfigError
from tests.support.releases import enum_orders
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment


async def start_release(release, *arguments):
    command = [sys.executable, "-P", enum_orders.__file__, *arguments]
    await trio.run_process(command, env={**environment(), "PYTHONPATH": str(release)})


async def test_an_unchanged_program_rolls_there_and_back_and_a_shifted_enum_is_refused(previous, tmp_path):
    storage = str(tmp_path / "orders.sqlite")
    with trio.fail_after(HANGS):
        await start_release(previous, storage)
        async with enum_orders.serve(storage) as node:
            await start_release(previous, storage, str(node.me.address))
        storage = str(tmp_path / "new.sqlite")  # on which the previous release has never served
        async with enum_orders.serve(storage):
            pass
        await start_release(previous, storage)
        async with enum_orders.serve(storage):
            pass
        with pytest.raises(ConfigError, match="keep PAID = 2"):
            async with enum_orders.serve(storage, statuses=["OPEN", "HELD", "PAID"]):
                pass


async def test_a_dict_is_guarded_from_the_first_start_of_this_release_and_the_previous_one_still_starts(
    previous, tmp_path
):
    storage = str(tmp_path / "orders.sqlite")
    with trio.fail_after(HANGS):
        await start_release(previous, storage)
        async with enum_orders.serve(storage):
            pass
        with pytest.raises(ConfigError, match=r"a dict in Order\.tags becomes Tags"):
            async with enum_orders.serve(storage, tags=make_dataclass("Tags", [("new", int, 0)]) | None):
                pass
        await start_release(previous, storage)
