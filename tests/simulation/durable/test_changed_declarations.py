"""A deploy that changes the declarations of a service brings no expired or deleted key back, and ends no live one."""

import re

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring._internal.nested_errors import single_error

HOUR, WEEK = 3600, 7 * 86_400


def is_session(key):
    return key.startswith("s")


def is_token(key):
    return key.startswith("t")


def is_user(key):
    return key.startswith("u")


class Program:
    def __init__(self, *declarations, kind=int):
        self.app = app = Service("logins")
        for keys, options in declarations:
            app.own_keys(kind, keys=keys, **{"durable": True, "replicas": 1, **options})

        @app.on("swap", once=True)
        async def swap(request: Request, number: int) -> int:
            before, request.own.state = request.own.state, number
            return before

        @app.on("remove", once=True, cancellable=True)
        async def remove(request: Request) -> None:
            await request.own.delete()

        self.swap, self.remove = swap, remove

    async def kept(self, machine, keys):
        return [key for key in keys if await machine.node.call(self.swap, key, 1)]


def lasting(keys, seconds):
    return keys, {"forget_after": seconds}


# --------------------------------------------------------------------------------------------------------- expired keys


@pytest.mark.parametrize("durable", [(True, True), (True, False), (False, True)])
def test_predicates_of_one_name_are_refused_beside_durable_keys(durable):
    options = [{"durable": each} for each in durable]
    with pytest.raises(ConfigError, match="a function with its own __qualname__"):
        Program(*zip([lambda key: key < "t", lambda key: key >= "t"], options, strict=True))
    Program(*zip([is_session, is_token], options, strict=True))


def test_predicates_of_one_name_may_select_keys_in_memory():
    Program((lambda key: key < "t", {"durable": False}), (lambda key: key >= "t", {"durable": False}), (is_user, {}))


DEPLOYS = {
    "added": (
        [lasting(is_session, HOUR), lasting(is_token, None)],
        [lasting(is_user, None), lasting(is_session, WEEK), lasting("v", 5), lasting(is_token, None), lasting("w", 5)],
        ["t"],
    ),
    "split": ([lasting(..., HOUR)], [lasting(..., WEEK), lasting(is_token, WEEK)], []),
    "merged": ([lasting(..., HOUR), lasting(is_token, None)], [lasting(..., WEEK)], ["s", "t"]),
}


@pytest.mark.parametrize(("before", "after", "kept"), DEPLOYS.values(), ids=DEPLOYS)
async def test_a_watermark_outlasts_new_declarations_and_covers_no_further_keys(cluster, before, after, kept):
    old, new = Program(*before), Program(*after)
    [machine] = await cluster.start(1, old.app)
    await old.kept(machine, "st")
    await trio.sleep(3 * HOUR)
    await machine.drain()
    [machine] = await cluster.start(1, new.app)
    assert await new.kept(machine, "st") == kept


# --------------------------------------------------------------------------------------------------------- deleted keys

KEYS = [f"s{number}" for number in range(12)]
IN_MEMORY = {"durable": False}


async def take_a_canary_back(cluster, old, new, *, seconds):
    """Let a canary save rows, and delete all keys after it has left."""
    [machine] = await cluster.start(1, old.app)
    [canary] = await cluster.start(1, new.app)
    await cluster.settled()
    await old.kept(machine, KEYS)
    await canary.drain()
    for key in KEYS:
        await machine.node.call(old.remove, key)
    await trio.sleep(seconds)
    return machine


async def finish_deploy(cluster, machine, new):
    [updated] = await cluster.start(1, new.app)
    await cluster.settled()
    await machine.drain()
    await trio.sleep(120)
    return updated


async def test_a_canary_may_come_back_after_half_an_hour_and_keys_stay_deleted(cluster):
    old, new = Program((..., IN_MEMORY)), Program((..., {}))
    machine = await take_a_canary_back(cluster, old, new, seconds=HOUR / 2)
    assert await new.kept(await finish_deploy(cluster, machine, new), KEYS) == []
    assert not cluster.database._connection.execute("SELECT 1 FROM swimring_states WHERE owner = 'roll'").fetchall()


@pytest.mark.parametrize(("beside", "deletes"), [((), True), ((), False), ([(is_token, {})], True)])
async def test_a_later_attempt_is_refused_until_the_rows_are_deleted_or_accepted(cluster, beside, deletes):
    old, new = Program((is_session, IN_MEMORY), *beside), Program((is_session, {}), *beside)
    machine = await take_a_canary_back(cluster, old, new, seconds=2 * HOUR)
    with pytest.raises(ExceptionGroup) as refusal:
        await cluster.start(1, new.app)
    text = str(single_error(refusal.value))
    assert "would bring deleted keys back" in text
    statement = "DELETE FROM swimring_states WHERE service = 'logins'" if deletes else text.partition("run: ")[2]
    cluster.database._connection.execute(statement)
    assert bool(await new.kept(await finish_deploy(cluster, machine, new), KEYS)) != deletes


@pytest.mark.parametrize("changed", [[(re.compile("^s"), {})], [(is_session, {}), (re.compile("^s"), {})]])
async def test_rows_that_the_members_keep_under_another_pattern_stop_no_second_attempt(cluster, changed):
    old, new = Program((is_session, {})), Program(*changed)
    machine = await take_a_canary_back(cluster, old, new, seconds=2 * HOUR)
    await old.kept(machine, KEYS)
    assert await new.kept(await finish_deploy(cluster, machine, new), KEYS) == KEYS
