"""A class with upgrades in clusters: in each part of a call, in reminders and recipes, and in refused states."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace

import pytest
import trio

from swimring import Channel, HandlerFailed, InvalidRequest, Reminder, Request, Service, upgrade
from swimring.recipes import Cache, KeyValue, Presence, Topics
from tests.support.values.changed_wallets import DEPLOYS, program, to_cents, to_euros

NEIGHBOURS = [(0, 1), (1, 0), (1, 2), (2, 1)]


def everything(deploy):
    """Return the services of a deploy, and a wallet with 12 euros."""
    wallet, name, euro = DEPLOYS[deploy]
    refusal = make_dataclass("Refused", [(name, int)], bases=(Exception,))
    if deploy:
        refusal = upgrade(2, to_cents, down=to_euros if deploy == 1 else None)(refusal)
    twelve, app = wallet(password="tulip", **{name: 12 * euro}), Service("bank", errors=[refusal])
    paid = app.own_keys(list[wallet], durable=True)

    @app.on("copy")
    async def copy(request: Request, value: wallet) -> wallet:
        assert value == twelve
        return value

    @app.on("talk")
    async def talk(channel: Channel[wallet, wallet]) -> None:
        async for value in channel:
            assert value == twelve
            await channel.send(value)

    @app.on("refuse")
    async def refuse(request: Request) -> None:
        raise refusal(12 * euro)

    @app.on("later", once=True)
    async def later(request: Request, value: wallet) -> None:
        await paid.of(request).remind("pay", data=value, after=60)

    @paid.on_reminder("pay", once=False)
    async def pay(request: Request, reminder: Reminder[wallet]) -> None:
        paid.of(request).state.append(reminder.data)

    @app.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[list[wallet]]:
        async for state in paid.of(request).changes():
            yield state

    async def load(_key):
        return twelve

    store, news = KeyValue("store", wallet, durable=True), Topics("news", wallet, keep=1, durable=True)
    cache, room = Cache("cache", wallet, load=load, fresh_for=60), Presence("room", wallet)
    return SimpleNamespace(**locals(), services=(app, store, news, cache, room))


@pytest.mark.parametrize(("caller", "owner"), NEIGHBOURS)
async def test_neighbouring_deploys_call_each_other(cluster, caller, owner):
    mine, theirs = everything(caller), everything(owner)
    await cluster.start(1, *theirs.services)
    node = (await cluster.start(1))[0].node
    await cluster.settled()

    assert await node.call(mine.copy, "k", mine.twelve) == mine.twelve
    async with node.open(mine.talk, "k") as call:
        await call.send(mine.twelve)
        assert await anext(aiter(call)) == mine.twelve
    with pytest.raises(mine.refusal) as refused:
        await node.call(mine.refuse, "k")
    assert refused.value == mine.refusal(12 * mine.euro)
    assert await mine.cache.get(node, "k") == mine.twelve
    async with mine.room.join(node, "lobby", "ada", mine.twelve):
        assert await mine.room.people(node, "lobby") == {"ada": mine.twelve}


@pytest.mark.parametrize(("before", "after"), [*NEIGHBOURS, (0, 2)])
async def test_the_next_deploy_reads_reminders_and_the_values_of_recipes(cluster, before, after):
    old, new = everything(before), everything(after)
    (first,) = await cluster.start(1, *old.services)
    await cluster.settled()
    await first.node.call(old.later, "k", old.twelve)
    await old.store.put(first.node, "k", old.twelve)
    await old.news.publish(first.node, "a/b", old.twelve)
    await first.drain()

    node = (await cluster.start(1, *new.services))[0].node
    await cluster.settled()
    assert await new.store.get(node, "k") == new.twelve
    async with new.news.subscribe(node, "a/b", last=1) as messages:
        assert (await anext(messages)).payload == new.twelve
    await trio.sleep(90)
    async with node.follow(new.watch, "k") as states:
        assert await anext(states) == [new.twelve]


async def test_a_caller_refuses_an_argument_that_the_old_class_cannot_hold(cluster):
    mine = everything(1)
    (one,) = await cluster.start(1, *mine.services)
    with pytest.raises(InvalidRequest, match="down and up do not restore"):
        await one.node.call(mine.copy, "k", mine.wallet(password="tulip", cents=150))


def failing_upgrade():
    @upgrade(3, lambda old: {"cents": old["dollars"]})
    @upgrade(2, to_cents)
    @dataclass
    class Wallet:
        password: str = ""
        cents: int = 0

    return Wallet, "cents", 100


@pytest.mark.parametrize(("wrong", "text"), [(DEPLOYS[0], r"\$upgraded"), (failing_upgrade(), "raises KeyError")])
async def test_a_state_that_a_class_cannot_read_fails_its_calls_and_stays(cluster, wrong, text):
    async def add(deploy):
        (one,) = await cluster.start(1, program(*deploy, durable=True))
        await cluster.settled()
        try:
            return await one.node.request({"ns": "wallets", "cmd": "add", "key": "ada"}, once=True)
        finally:
            await one.drain()

    assert await add(DEPLOYS[2]) == 100
    with pytest.raises(HandlerFailed, match=text):
        await add(wrong)
    assert await add(DEPLOYS[2]) == 200
