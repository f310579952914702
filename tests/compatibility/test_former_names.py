"""0.2 had no list of public names, so whatever its public packages exported still works."""

from __future__ import annotations

import dataclasses
import inspect
import re
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from swimring import Fence, InvalidRequest, KeyState, Reminder, Request, Service, __version__
from swimring.mux import OpenCall, Session, UsualCall
from swimring.node import ServiceHealth
from swimring.policies import OfferStatus
from swimring.service import StateKeeper
from swimring.swim import BroadcastQueue, ServingState

app = Service("alarms")
alarms = app.own_keys(int, replicas=0)


@app.on("set")
async def set_alarm(request: Request, hour: int) -> None: ...


@alarms.on_reminder("ring")
async def ring(request: Request, reminder: Reminder) -> None: ...


def test_the_script_of_an_earlier_editable_install_runs():
    script = "import sys; from swimring.admin.cli import main; sys.exit(main())"
    assert subprocess.check_output([sys.executable, "-c", script, "--version"], text=True).split()[-1] == __version__


def test_the_client_names_its_extra_in_the_error_that_programs_catch():
    program = "import sys; sys.modules['anyio'] = None; import swimring.client"
    last = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
    assert re.match(r"ModuleNotFoundError: .*swimring\[client\]", last.splitlines()[-1])


@pytest.mark.quick
def test_former_arguments_are_taken_and_not_shown():
    assert (
        ServingState(bringing=True) == dataclasses.replace(ServingState(), bringing=True) == ServingState(overdue=True)
    )
    status = next(iter(OfferStatus))
    assert ServiceHealth(service="shop", standing=status, errors={}).status is status
    assert "bringing" not in inspect.signature(ServingState).parameters
    assert "standing" not in inspect.signature(ServiceHealth).parameters


@pytest.mark.quick
def test_former_members_of_the_session_are_the_present_ones():
    call = UsualCall()
    call.usual = True
    assert (call.usual, call.fast, OpenCall().usual) == (True, True, False)
    assert (Session.has_room, Session.find_standstill) == (Session.has_capacity, Session.stall_detector)


@pytest.mark.quick
def test_a_method_takes_a_former_argument():
    assert BroadcastQueue().share(room=100) == BroadcastQueue().share(100) == 0


@pytest.mark.quick
def test_read_open_reads_a_call_of_any_endpoint():
    from swimring.service import read_open

    endpoint, message, streams = read_open(set_alarm, "ada", (7,), {})
    assert (endpoint, message, dict(streams)) == (
        set_alarm,
        {"ns": "alarms", "cmd": "set", "key": "ada", "hour": 7},
        {},
    )
    with pytest.raises(InvalidRequest, match="is no handler"):
        read_open("set", "ada", (), {})


@pytest.mark.quick
@pytest.mark.parametrize("base", [object, StateKeeper])
async def test_a_keeper_with_the_former_methods_gets_the_reminders(base):
    calls = []

    class Keeper(base):
        def set_reminder(self, name, *, after=None, at=None):
            calls.append((name, after, at))

        def drop_reminder(self, name):
            calls.append(name)

        async def checkpoint(self):
            calls.append("checkpoint")

    own, noon = (
        KeyState(0, key="ada", fence=Fence(1, "n"), owned=alarms, keeper=Keeper()),
        datetime(2030, 1, 1, tzinfo=UTC),
    )
    await own.remind("ring", after=5)
    await own.remind("ring", at=noon)
    await own.forget_reminder("ring")
    assert calls == [("ring", 5, None), "checkpoint", ("ring", None, noon), "checkpoint", "ring", "checkpoint"]
    assert {"set_reminder", "drop_reminder"} <= set(vars(StateKeeper))
