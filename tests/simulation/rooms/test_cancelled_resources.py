"""A deletion, a rollback or a long pause cancels the resources of a key."""

from contextlib import suppress

import pytest
import trio

from swimring import CallError, OwnershipLost
from tests.support.state.games import CANCELLED, Game, Score, add_one, logged, save_one, taking


def deleting_for(seconds):
    async def delete(request):
        await request.own.delete()
        await trio.sleep(seconds)

    return delete


async def test_a_deleter_finishes_while_other_calls_get_only_the_budget(game, caplog):
    async def poll():
        with trio.fail_after(1.5):
            assert not await game.attend(taking(100), "poll")

    await game.start()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poll)
        await trio.sleep(0.1)
        await game.run(deleting_for(90))
    assert game.events == [CANCELLED]
    assert not logged(caplog)


@pytest.mark.parametrize(("seconds", "finishes"), [(5.5, True), (100, False)])
@pytest.mark.parametrize("waiter", ["call", "drain"])
async def test_a_deleter_has_the_budget_from_when_its_key_is_needed(game, waiter, seconds, finishes):
    async def need_key():
        await trio.sleep(5)
        await (game.call() if waiter == "call" else game.owner.drain())

    await game.start(2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(need_key)
        with trio.fail_after(6.2):
            assert await game.attend(deleting_for(seconds), "run") == finishes


async def test_a_deleter_whose_callee_reads_the_key_does_not_block_it(game):
    async def delete_and_look(request):
        await request.own.delete()
        await game.call("look")

    await game.start()
    with trio.fail_after(1.5):
        await game.attend(delete_and_look, "run")
        assert await game.call() == 0


async def test_a_stream_that_deletes_its_key_has_only_the_budget(game):
    await game.start(budget=2)
    with trio.fail_after(2.2):
        assert not await game.attend(deleting_for(100), "stream")


@pytest.mark.parametrize("starter", ["run", "transact", "deleter"])
@pytest.mark.parametrize("is_reset", [False, True])
async def test_a_task_that_a_handler_has_started_cannot_write_after_a_deletion(game, starter, is_reset):
    async def job(request):
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.1)
                request.own.state.points += 100
                await request.own.checkpoint()

    async def start(request):
        game.rooms[0].nursery.start_soon(job, request)

    async def delete(request):
        if starter == "deleter":
            await start(request)
        await request.own.delete()
        if is_reset:
            request.own.state = Score(7)
            await request.own.checkpoint()
        await trio.sleep(0.2)

    await game.start()
    if starter != "deleter":
        await game.run(start, starter)
    await game.run(delete)
    assert await game.call() == (7 if is_reset else 0)


async def test_a_handler_that_a_task_calls_may_delete_and_create_its_key(game):
    async def reset(request):
        await request.own.delete()
        request.own.state = Score(6)
        await save_one(request)

    async def work(request):
        game.tasks = []
        await add_one(request)
        with trio.CancelScope(shield=True):
            await game.run(reset)

    game.tasks = [work]
    await game.start()
    await game.call()
    await trio.sleep(1)
    assert await game.call() == 7


async def test_a_task_that_catches_its_refusal_ends_with_the_key_and_runs_again_after_the_next_call(cluster, caplog):
    async def tick(request):
        while True:
            await trio.sleep(0.25)
            with suppress(OwnershipLost):
                await add_one(request)

    async def spoil(request):
        request.own.state.points = object()
        await request.own.checkpoint()

    game = Game(cluster, durable=False)
    game.tasks = [tick]
    await game.start()
    await game.call()
    await trio.sleep(0.6)
    with pytest.raises(CallError):
        await game.run(spoil)
    await trio.sleep(1)
    assert game.events == [CANCELLED]
    assert logged(caplog) == ["key.resource_failed"]
    before = await game.call()
    await trio.sleep(1)
    assert await game.call() > before


@pytest.mark.parametrize("delay", [0, 20])
async def test_a_key_without_a_row_loses_its_object_if_its_node_was_declared_dead_in_a_pause(cluster, seed, delay):
    game = Game(cluster, durable=True)
    await game.start(3)
    await game.call("visit", 1)
    game.owner.pause()
    await cluster.settled()
    await game.call("visit", 2)
    game.owner.resume()
    await trio.sleep(delay)
    game.node = game.owner.node
    await game.call("visit", 3)
    assert game.rooms[0].guests == [1]
    assert game.events[0] == CANCELLED


async def test_a_key_without_a_row_keeps_its_object_in_a_short_pause_and_in_the_troubles_of_others(cluster):
    game = Game(cluster, durable=True)
    await game.start(3)
    await game.call()
    [third] = [member for member in cluster.nodes if member.node not in (game.node, game.owner.node)]
    game.owner.pause()
    await trio.sleep(3)
    game.owner.resume()
    with cluster.isolate(third):
        await trio.sleep(30)
    await cluster.settled()
    third.crash()
    await cluster.settled()
    await game.call()
    assert game.events == [["setup", "open"]]
