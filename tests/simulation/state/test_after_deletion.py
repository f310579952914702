"""Cases beside the law of deletion, in which a second call, a receipt or a resource takes part."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from swimring import HandlerFailed, Reminder, Request, Service

BOTH = pytest.mark.parametrize("durable", [False, True])


class Games:
    def __init__(self, *, has_reminder=True, **options):
        self.app = Service("games")
        self.keys = self.app.own_keys(list[str], **{"replicas": 0} | options)

        @self.app.on("join", once=False)
        async def join(request: Request, player: str) -> None:
            request.own.state.append(player)
            await request.own.checkpoint()

        @self.app.on("show", idempotent=True)
        async def show(request: Request) -> list[str]:
            return request.own.state

        async def clock(request: Request, reminder: Reminder) -> None:
            pass

        if has_reminder:
            self.keys.on_reminder("clock", once=False)(clock)
        self.join, self.show = join, show

    async def start(self, cluster):
        [only] = await cluster.start(1, self.app)
        await only.node.call(self.join, "chess", "ada")
        return only.node


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(("changes", "players"), [(False, []), (True, ["ada", "bob"])])
async def test_the_rule_also_holds_if_the_handler_of_the_reminder_was_removed(cluster, once, changes, players):
    games = Games(has_reminder=False)

    @games.app.on("end", once=once, cancellable=once or None)
    async def end(request: Request) -> None:
        await request.own.delete()
        await request.own.forget_reminder("clock")
        request.own.state.extend(["bob"] * changes)

    node = await games.start(cluster)
    await node.call(end, "chess")
    assert await node.call(games.show, "chess") == players


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(("deletes_again", "players"), [(False, ["bob"]), (True, [])])
async def test_an_assignment_counts_until_the_next_deletion(cluster, once, deletes_again, players):
    games = Games(has_reminder=False)

    @games.app.on("restart", once=once, cancellable=once or None)
    async def restart(request: Request) -> None:
        await request.own.delete()
        request.own.state = ["bob"]
        if deletes_again:
            await request.own.delete()
        await request.own.forget_reminder("clock")

    node = await games.start(cluster)
    await node.call(restart, "chess")
    assert await node.call(games.show, "chess") == players


async def test_a_key_that_starts_over_with_an_invalid_state_stays_deleted_and_fails_its_call(cluster):
    games = Games()

    @games.app.on("restart", once=False)
    async def restart(request: Request) -> None:
        await request.own.delete()
        await request.own.forget_reminder("clock")
        request.own.state = [1]

    node = await games.start(cluster)
    with pytest.raises(HandlerFailed, match="allowed is str"):
        await node.call(restart, "chess")
    assert await node.call(games.show, "chess") == []


@BOTH
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("players", [[], ["bob"]])
async def test_a_key_with_a_resource_starts_over_only_with_a_new_state(cluster, durable, once, players):
    games = Games(durable=durable)

    @games.keys.resource
    @asynccontextmanager
    async def board(request: Request):
        yield object()

    @games.app.on("restart", once=once, cancellable=once or None)
    async def restart(request: Request) -> None:
        await request.own.delete()
        await request.own.forget_reminder("clock")
        if players:
            request.own.state = list(players)

    node = await games.start(cluster)
    await node.call(restart, "chess")
    assert await node.call(games.show, "chess") == players


# ---------------------------------------------------------------------------------------------------------- repetitions


class Accounts:
    """Closing an account removes the row from which it is loaded."""

    def __init__(self, **options):
        self.table = {"ada": 100}
        self.loads = 0
        self.app = Service("accounts")
        self.keys = self.app.own_keys(int, initial=self.load, **{"replicas": 0} | options)

        @self.app.on("close", once=True, cancellable=True)
        async def close(request: Request) -> int:
            await trio.sleep(1)
            del self.table[request.key]
            await request.own.delete()
            return request.own.state

        @self.app.on("show", idempotent=True)
        async def show(request: Request) -> int:
            return request.own.state

        self.close, self.show = close, show

    async def load(self, key):
        self.loads += 1
        return self.table[key]


async def test_a_repetition_gets_its_receipt_without_a_load(cluster):
    accounts = Accounts(durable=True)
    [only] = await cluster.start(1, accounts.app)
    assert await only.node.repeated_as("first", age=0).call(accounts.close, "ada") == 100
    await trio.sleep(100)
    accounts.table["ada"] = 5
    assert await only.node.call(accounts.close, "ada") == 5  # moves the first answer to a receipt
    only.crash()
    node = await only.restart()
    assert await node.within(60).repeated_as("first", age=200).call(accounts.close, "ada") == 100
    assert accounts.loads == 2
    with pytest.raises(KeyError):
        await node.within(60).repeated_as("other", age=200).call(accounts.close, "ada")


@BOTH
async def test_a_repetition_in_the_queue_does_not_get_the_error_of_another_calls_load(cluster, durable):
    accounts = Accounts(durable=durable)
    [only] = await cluster.start(1, accounts.app)
    answers = []

    async def close():
        answers.append(await only.node.repeated_as("close").call(accounts.close, "ada"))

    async def show():
        with suppress(KeyError):
            answers.append(await only.node.call(accounts.show, "ada"))

    async with trio.open_nursery() as nursery:
        for call in (close, show, close):
            nursery.start_soon(call)
            await trio.sleep(0.1)
    assert answers == [100, 100]


@BOTH
async def test_a_repetition_in_a_deleted_key_sets_up_no_resource(cluster, durable):
    accounts = Accounts(durable=durable)
    setups = []

    @accounts.keys.resource
    @asynccontextmanager
    async def session(request: Request):
        setups.append(request.key)
        yield object()

    [only] = await cluster.start(1, accounts.app)
    assert [await only.node.repeated_as("close").call(accounts.close, "ada") for _ in range(2)] == [100, 100]
    assert setups == ["ada"]
    accounts.table["ada"] = 5
    assert await only.node.call(accounts.show, "ada") == 5
    assert setups == ["ada", "ada"]
