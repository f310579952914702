"""0.2 had no list of public names, so whatever its public packages exported still works."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
from datetime import UTC, datetime

import pytest

from swimring import Fence, InvalidRequest, KeyState, Reminder, Request, Service
from swimring.node import ServiceHealth
from swimring.policies import OfferStatus
from swimring.service import StateKeeper
from swimring.swim import ServingState
from tests.compatibility.conftest import RELEASES
from tests.support.public_api import public_names

app = Service("alarms")
alarms = app.own_keys(int)


@app.on("set")
async def set_alarm(request: Request, hour: int) -> None: ...


@alarms.on_reminder("ring")
async def ring(request: Request, reminder: Reminder) -> None: ...


@pytest.mark.parametrize("each_release", RELEASES[1:], indirect=True)
def test_each_name_that_a_public_package_exported_can_be_imported(each_release):
    missing = []
    for package in public_names():
        source = each_release.joinpath(*package.split("."), "__init__.py")
        for statement in ast.parse(source.read_text()).body if source.exists() else ():
            if ast.unparse(statement).startswith("__all__"):
                today = importlib.import_module(package)
                missing += [f"{package}.{n}" for n in ast.literal_eval(statement.value) if not hasattr(today, n)]
    assert missing == []


def test_former_arguments_are_taken_and_not_shown():
    assert (
        ServingState(bringing=True) == dataclasses.replace(ServingState(), bringing=True) == ServingState(overdue=True)
    )
    status = next(iter(OfferStatus))
    assert ServiceHealth(service="shop", standing=status, errors={}).status is status
    assert "bringing" not in inspect.signature(ServingState).parameters
    assert "standing" not in inspect.signature(ServiceHealth).parameters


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
