"""Handlers of a durable key that stay open or run beside others: what their saves must not store, cost or delay."""

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from swimring import CallError, Channel, Reply, Request, Service
from swimring.ownership.working_state.working_state import WorkingState
from tests.support.simulation.quick_profile import QUICK


class Ledger:
    """One durable key with a list of amounts. A transfer appends two, 3 s apart."""

    def __init__(self, **options):
        app = self.app = Service("ledger")
        app.own_keys(list[int], durable=True, **options)
        self.on = app.on

        @app.on("read", shared=True, idempotent=True)
        async def read(request: Request) -> list[int]:
            return request.own.state

        async def transfer(request: Request, credit: int = 30) -> None:
            request.own.state.append(-30)
            await trio.sleep(3)
            if credit != 30:
                raise ValueError(credit)
            request.own.state.append(credit)

        self._read = read
        self.transfers = {
            "plain": app.on("plain", once=False)(transfer),
            "once": app.on("once", once=True, cancellable=True)(transfer),
        }

    async def start(self, cluster):
        [self.member] = await cluster.start(1, self.app, profile=QUICK, points=8)
        return self.member.node

    async def saved(self):
        return await self.member.node.call(self._read, "k")

    async def transfer_later(self, kind, credit=30):
        await trio.sleep(1)
        with suppress(ValueError):
            await self.member.node.call(self.transfers[kind], "k", credit)

    def without_turn(self, kind, work):
        """Register ``work(own)`` as a long poll or the function of a reply. Return a function that awaits its end."""

        @self.on("poll")
        async def poll(request: Request) -> None:
            await anext(request.own.changes())
            await work(request.own)

        @self.on("reply")
        async def reply(request: Request) -> Reply[None]:
            return Reply(None, streams={"data": lambda _stream: work(request.own)})

        async def run():
            if kind == "long poll":
                await self.member.node.call(poll, "k")
            else:
                async with self.member.node.open(reply, "k") as call:
                    assert [piece async for piece in (await call.result()).streams["data"]] == []

        return run


def warnings_in(caplog):
    return [record.args[1] for record in caplog.records if getattr(record, "event", "") == "state.unsaved"]


without_turn = pytest.mark.parametrize("kind", ["long poll", "reply function"])


@without_turn
@pytest.mark.parametrize("transfer", ["plain", "once"])
@pytest.mark.parametrize(
    ("changes", "ends_at", "saved"), [("never", 2, []), ("before", 2, [7]), ("during", 4, [-30, 30, 7])]
)
async def test_an_end_amid_a_transfer_saves_its_own_change_and_no_half(
    cluster, kind, transfer, changes, ends_at, saved
):
    async def work(own):
        if changes == "before":
            async with own.turn():
                own.state.append(7)
        await trio.sleep(2)
        assert (-30 in own.view) == (transfer == "plain")
        if changes == "during":
            async with own.turn():
                own.state.append(7)

    ledger = Ledger()
    run = ledger.without_turn(kind, work)
    await ledger.start(cluster)
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ledger.transfer_later, transfer)
        await run()
        assert (round(trio.current_time() - began), await ledger.saved()) == (ends_at, saved)


@without_turn
async def test_a_state_that_cannot_be_saved_fails_the_call(cluster, kind):
    async def work(own):
        async with own.turn():
            own.state.append("seven")

    ledger = Ledger()
    run = ledger.without_turn(kind, work)
    await ledger.start(cluster)
    with pytest.raises(CallError):
        await run()


@pytest.mark.loses_data_on_purpose
async def test_half_of_a_change_between_items_is_not_saved_and_is_logged_once(cluster, caplog):
    ledger = Ledger()

    @ledger.on("ask")
    async def ask(channel: Channel[int, str], *, saves: bool) -> None:
        channel.request.own.state.append(-30)
        if saves:
            await channel.request.own.checkpoint()
        await channel.send("to whom?")
        await channel.receive()

    @ledger.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        async for _ in request.own.changes():
            yield len(request.own.view)

    node = await ledger.start(cluster)
    async with node.open(ask, "saved", saves=True):
        await trio.sleep(11)
    assert warnings_in(caplog) == []
    async with node.open(watch, "k") as follower:
        await follower.receive()
        async with node.open(ask, "k", saves=False), node.open(ask, "other", saves=False):
            await trio.sleep(21)
            assert (await ledger.saved(), warnings_in(caplog)) == ([], ["ask"])


async def test_a_cancelled_upload_that_undoes_its_change_leaves_nothing(cluster):
    ledger = Ledger()

    @ledger.on("upload")
    async def upload(request: Request) -> AsyncIterator[int]:
        request.own.state.append(1)
        try:
            yield 1
            await trio.sleep_forever()
        finally:
            request.own.state.clear()

    node = await ledger.start(cluster)
    async with node.open(upload, "k") as call:
        await call.receive()
    await trio.sleep(1)
    assert node.ownership_statistics().storage.statements["save"].keys == 0


@pytest.mark.parametrize("follows", [False, True])
async def test_a_token_stream_is_encoded_and_saved_only_at_its_end(cluster, monkeypatch, follows):
    ledger = Ledger()
    encodings = []
    encoded = WorkingState.encoded
    monkeypatch.setattr(WorkingState, "encoded", lambda state: encodings.append(1) or encoded(state))

    @ledger.on("tokens")
    async def tokens(request: Request) -> AsyncIterator[int]:
        if follows:
            await anext(request.own.changes())
        for number in range(30):
            async with request.own.turn(save=False):
                request.own.state.append(None)  # the state may be invalid between items
            yield number
            async with request.own.turn(save=number == 29):
                request.own.state[-1] = number

    node = await ledger.start(cluster)
    async with node.open(tokens, "k") as call:
        assert [number async for number in call] == await ledger.saved() == [*range(30)]
    assert node.ownership_statistics().storage.statements["save"].keys == 1
    assert len(encodings) < 4


async def test_a_follower_that_counts_its_items_does_not_wake_itself(cluster):
    ledger = Ledger()

    @ledger.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        async for _ in request.own.changes():
            async with request.own.turn():
                request.own.state.append(1)
            yield len(request.own.view)

    node = await ledger.start(cluster)
    async with node.open(watch, "k") as call:
        assert await call.receive() == 1
        with pytest.raises(trio.TooSlowError), trio.fail_after(12):
            await call.receive()


async def test_a_stream_that_outlasts_the_budget_of_a_move_saves(cluster, caplog):
    ledger = Ledger(budget=2)

    @ledger.on("endless")
    async def endless(request: Request) -> AsyncIterator[int]:
        request.own.state.append(1)
        yield 1
        await trio.sleep_forever()

    members = await cluster.start(2, ledger.app, profile=QUICK, points=8, gradual=False)
    await cluster.settled()
    owner = cluster.owner_of("k")
    [ledger.member] = [member for member in members if member is not owner]
    async with ledger.member.node.open(endless, "k") as call:
        await call.receive()
        await owner.drain()
    assert await ledger.saved() == [1]
    assert "did not end within its budget" in caplog.text


async def test_a_token_stream_is_not_encoded_for_each_block_beside_a_waiting_follower(cluster, monkeypatch):
    ledger = Ledger()
    encodings = []
    encoded = WorkingState.encoded
    monkeypatch.setattr(WorkingState, "encoded", lambda state: encodings.append(1) or encoded(state))

    @ledger.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        async for _ in request.own.changes():
            yield len(request.own.view)

    async def work(own):
        for number in range(30):
            async with own.turn(save=number == 29):
                own.state.append(number)

    run = ledger.without_turn("reply function", work)
    node = await ledger.start(cluster)
    async with node.open(watch, "k") as follower:
        await follower.receive()
        await run()
        assert len(encodings) < 8
        assert await ledger.saved() == [*range(30)]


async def test_an_upload_that_ends_its_stream_itself_is_saved_when_its_caller_leaves(cluster):
    ledger = Ledger()

    @ledger.on("upload")
    async def upload(request: Request) -> Reply[None]:
        async def store(stream):
            async for piece in stream:
                async with request.own.turn():
                    request.own.state.append(len(piece))
            await stream.send_eof()
            await trio.sleep(1)

        return Reply(None, streams={"data": store})

    node = await ledger.start(cluster)
    async with node.open(upload, "k") as call:
        stream = (await call.result()).streams["data"]
        await stream.send(b"abc")
        await stream.send_eof()
        assert [piece async for piece in stream] == []
    await trio.sleep(2)
    assert await ledger.saved() == [3]


@pytest.mark.parametrize("has_turn", [True, False], ids=["handler", "block"])
@pytest.mark.parametrize("options", [{}, {"idempotent": True}, {"once": False}], ids=str)
async def test_a_change_that_stays_behind_a_failure_is_logged_unless_once_is_false(cluster, caplog, has_turn, options):
    ledger = Ledger(one_at_a_time=has_turn)

    async def debit(own, cents):
        async with own.turn():
            own.state.extend(cents)
            await trio.sleep(1)
            raise ValueError

    @ledger.on("fail", **options)
    async def fail(request: Request, cents: list[int]) -> None:
        await debit(request.own, cents)

    node = await ledger.start(cluster)
    for cents, warnings in ([], 0), ([-30], 1), ([-5], 1):
        with pytest.raises(ValueError):
            await node.call(fail, "k", cents)
        assert caplog.text.count("and the change stays") == (0 if "once" in options else warnings)
    assert await ledger.saved() == [-30, -5]
