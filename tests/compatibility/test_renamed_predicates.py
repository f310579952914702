"""Keys that expired under predicates of one name stay expired after the renaming, or the start is refused."""

import json
import os
import subprocess
import sys

import pytest
import trio

from swimring import ConfigError, Fence
from swimring._internal.nested_errors import single_error
from swimring.node import check_settings, check_storage
from swimring.storage import Save, open_storage
from tests.compatibility.conftest import extract
from tests.support.releases import namesake_logins
from tests.support.releases.namesake_logins import (
    HOUR,
    Initial,
    Letter,
    is_session,
    is_token,
    is_user,
    lambdas,
    logins,
    starts_with,
)

pytestmark = pytest.mark.slow

WEEK = 7 * 86_400
OBJECT = "<__main__.Initial object>"


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """By program, the watermarks that release 0.15 writes."""
    release = extract("c63ecc10", tmp_path_factory.mktemp("release"), "swimring")
    command = [sys.executable, "-P", namesake_logins.__file__]
    watermarks = json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(release)}))
    assert all(watermarks.values())
    return watermarks


def named(predicates, prefix=""):
    predicates = list(predicates)
    for number, predicate in enumerate(predicates):
        predicate.__qualname__ = f"{prefix}{number}"
    return predicates


def objects(letters="stu", prefix=""):
    return named(map(Initial, letters), prefix)


async def leave_rows(cluster, watermarks):
    """Store the keys s, t, u and v, and three hours later the watermarks."""
    app, touch = logins([...], [None])
    [machine] = await cluster.start(1, app)
    for key in "stuv":
        await machine.node.call(touch, key)
    await trio.sleep(3 * HOUR)
    await machine.drain()
    async with cluster.database.connect("operator") as storage:
        await save_watermarks(storage, watermarks)


async def save_watermarks(storage, watermarks, first=1):
    for number, (key, content) in enumerate(watermarks.items(), first):
        row = {"key": ("", key.encode()), "content": bytes.fromhex(content), "age": 1.25 * HOUR}
        await storage.save([Save(fence=Fence(1, "expiry"), sequence=number, may_insert=True, **row)])


async def serve(cluster, program, keys="stuv"):
    """Run a program for some minutes, and return those of ``keys`` that have their state."""
    app, touch = program
    [machine] = await cluster.start(1, app)
    await trio.sleep(100)
    kept = [key for key in keys if await machine.node.call(touch, key) > 1]
    await machine.drain()
    return "".join(kept)


async def refusal_of(cluster, program):
    with pytest.raises(ExceptionGroup) as refusal:
        await cluster.start(1, program[0])
    error = single_error(refusal.value)
    assert isinstance(error, ConfigError)
    return str(error)


STARTING = {
    "raised": ("closures", lambda: logins(named(map(starts_with, "stu")), [WEEK, HOUR, WEEK, None]), "v"),
    "dropped": ("closures", lambda: logins(named(map(starts_with, "stu")), [None] * 4), "v"),
    "lambdas": ("lambdas", lambda: logins([is_session, is_token, is_user], [WEEK, None, None, None]), "uv"),
    "lambdas, named": ("lambdas", lambda: logins([*named(lambdas()), is_user], [WEEK, None, None, None]), "uv"),
    "unchanged": ("objects", lambda: logins(objects(), [HOUR, HOUR, HOUR, None]), "v"),
    "raised, beside": ("beside", lambda: logins(named(map(Letter, "stu")), [None, None, None, WEEK]), "stu"),
    "given, beside methods": (
        "mixed",
        lambda: logins([*objects("st", f"{OBJECT}#"), str.isdigit, str.islower], [None] * 5, [int] * 5),
        "uv",
    ),
    "classes": ("classes", lambda: logins(objects(), [HOUR, HOUR, None, None], (int, int, float, int)), "uv"),
}


@pytest.mark.parametrize(("old", "program", "kept"), STARTING.values(), ids=STARTING)
async def test_a_renaming_starts_if_the_old_name_is_in_the_program_or_not_needed(cluster, written, old, program, kept):
    await leave_rows(cluster, written[old])
    assert await serve(cluster, program()) == kept


ORDINARY = {
    "removed": ([is_session, is_user], [HOUR, None, None]),
    "merged": ([Initial(("s", "t")), is_user], [HOUR, None, None]),
    "renamed and raised": (objects(), [WEEK, WEEK, None, None]),
    "renamed and lowered": (objects(), [600, 600, WEEK, None]),
    "reordered and dropped": ([is_user, is_token, is_session], [None] * 4),
}


@pytest.mark.parametrize("declarations", ORDINARY.values(), ids=ORDINARY)
async def test_a_service_without_namesakes_starts_however_its_declarations_change(cluster, written, declarations):
    await leave_rows(cluster, written["ordinary"])
    assert await serve(cluster, logins(*declarations), keys="uv") == "uv"


async def test_namesakes_that_have_left_more_than_eight_days_ago_refuse_nothing(cluster, written):
    await leave_rows(cluster, written["named"])
    await trio.sleep(9 * 86_400)
    async with cluster.database.connect("operator") as storage:
        await save_watermarks(storage, written["ordinary"])
    assert await serve(cluster, logins(*ORDINARY["removed"]), keys="uv") == "uv"


@pytest.mark.parametrize("lifetimes", [[HOUR, WEEK, HOUR, None], [None] * 4])
async def test_a_renaming_that_would_revive_keys_has_to_give_the_old_name(cluster, written, lifetimes):
    await leave_rows(cluster, written["objects"])
    for keys, kept in ("", ""), ("stuv", "v"):
        assert "OLD#NEW" in await refusal_of(cluster, logins(objects(), lifetimes))
        assert await serve(cluster, logins(objects(prefix=f"{OBJECT}#"), lifetimes), keys) == kept


async def test_lifetimes_may_be_dropped_in_the_deploy_after_the_renaming(cluster, written):
    await leave_rows(cluster, written["objects"])
    await serve(cluster, logins(objects(), [HOUR, HOUR, HOUR, None]), keys="")
    assert await serve(cluster, logins(objects(), [None] * 4)) == "v"


async def test_a_predicate_beside_merged_namesakes_keeps_its_keys(cluster, written):
    await leave_rows(cluster, written["named"])
    program = logins([Initial(("s", "t")), is_user], [HOUR, WEEK, None])
    cluster.database._connection.execute((await refusal_of(cluster, program)).partition("run: ")[2])
    assert await serve(cluster, program) == "uv"


async def test_a_check_of_the_settings_finds_the_refusal_only_while_a_key_is_at_stake(written, tmp_path):
    file = tmp_path / "logins.sqlite"
    settings = check_settings((logins(objects(), [None] * 4)[0],), storage=file, cluster="logins")
    async with open_storage(file, cluster="logins") as storage:
        await save_watermarks(storage, written["objects"])
        old = {"fence": Fence(1, "n1"), "sequence": 1, "content": b"", "age": 2 * HOUR, "may_insert": True}
        await storage.save([Save(key=("logins", b"v"), **old)])
        assert await check_storage(settings) is None
        await storage.save([Save(key=("logins", b"s"), **old)])
    with pytest.raises(ConfigError, match="OLD#NEW"):
        await check_storage(settings)


async def test_a_rollback_starts_after_0_15_has_rewritten_the_watermarks_that_it_lacks(cluster, written):
    await leave_rows(cluster, {})
    old = logins([is_session, is_token], [None] * 3)
    await serve(cluster, old, keys="")
    await serve(cluster, logins([is_session, is_token, is_user], [HOUR, HOUR, None, None]), keys="")
    async with cluster.database.connect("operator") as storage:
        await save_watermarks(storage, written["ordinary"], first=2**50)
    assert await serve(cluster, old, keys="v") == "v"
