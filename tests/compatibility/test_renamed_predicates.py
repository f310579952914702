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
from tests.support.releases import namesake_logins
from tests.support.releases.namesake_logins import HOUR, Initial, is_user, lambdas, logins, starts_with

pytestmark = pytest.mark.slow

WEEK = 7 * 86_400
OBJECT = "<__main__.Initial object>"


@pytest.fixture(scope="module")
def written(previous):
    """By program, the watermarks that release 0.15 writes."""
    command = [sys.executable, "-P", namesake_logins.__file__]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(previous)}))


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


async def save_watermarks(storage, watermarks):
    assert watermarks
    for number, (key, content) in enumerate(watermarks.items(), 1):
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


def is_session(key):
    return key.startswith("s")


def is_token(key):
    return key.startswith("t")


STARTING = {
    "raised": ("closures", lambda: logins(named(map(starts_with, "stu")), [WEEK, HOUR, WEEK, None]), "v"),
    "dropped": ("closures", lambda: logins(named(map(starts_with, "stu")), [None] * 4), "v"),
    "lambdas": ("lambdas", lambda: logins([is_session, is_token, is_user], [WEEK, None, None, None]), "uv"),
    "lambdas, named": ("lambdas", lambda: logins([*named(lambdas()), is_user], [WEEK, None, None, None]), "uv"),
    "unchanged": ("objects", lambda: logins(objects(), [HOUR, HOUR, HOUR, None]), "v"),
    "unchanged, beside": ("beside", lambda: logins(objects(), [None, None, None, HOUR]), "stu"),
    "classes": ("classes", lambda: logins(objects(), [HOUR, HOUR, None, None], (int, int, float, int)), "uv"),
}


@pytest.mark.parametrize(("old", "program", "kept"), STARTING.values(), ids=STARTING)
async def test_a_renaming_starts_if_the_old_name_is_in_the_program_or_not_needed(cluster, written, old, program, kept):
    await leave_rows(cluster, written[old])
    assert await serve(cluster, program()) == kept


@pytest.mark.parametrize(
    ("old", "lifetimes", "kept"),
    [
        ("objects", [HOUR, WEEK, HOUR, None], "v"),
        ("objects", [None] * 4, "v"),
        ("beside", [None, None, None, WEEK], "stu"),
    ],
)
async def test_a_renaming_that_would_revive_keys_has_to_give_the_old_name(cluster, written, old, lifetimes, kept):
    await leave_rows(cluster, written[old])
    assert "OLD#NEW" in await refusal_of(cluster, logins(objects(), lifetimes))
    await serve(cluster, logins(objects(prefix=f"{OBJECT}#"), lifetimes), keys="")
    assert await serve(cluster, logins(objects(prefix=f"{OBJECT}#"), lifetimes)) == kept


@pytest.mark.parametrize(("old", "lifetimes"), [("objects", [HOUR] * 3 + [None]), ("beside", [None] * 3 + [HOUR])])
async def test_lifetimes_may_be_dropped_in_the_deploy_after_the_renaming(cluster, written, old, lifetimes):
    await leave_rows(cluster, written[old])
    await serve(cluster, logins(objects(), lifetimes), keys="")
    assert await serve(cluster, logins(objects(), [None] * 4)) == {"objects": "v", "beside": "stu"}[old]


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


async def test_a_rollback_starts_beside_the_watermark_of_a_declaration_that_it_lacks(cluster):
    old = logins([is_session, is_token], [None] * 3)
    await serve(cluster, old, keys="stv")
    await trio.sleep(3 * HOUR)
    await serve(cluster, logins([is_session, is_token, is_user], [None, None, HOUR, None]), keys="")
    assert await serve(cluster, old, keys="stv") == "stv"
