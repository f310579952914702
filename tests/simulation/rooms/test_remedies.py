"""Each remedy of "Resources of a key" in the reference, beside the program that needs it."""

import pytest
import trio

from swimring import CallError
from swimring.ownership.working_state.memento import Memento
from swimring.service import builtin_api
from tests.support.state.games import CANCELLED, ORDERLY, Game, Score, add_one, fail, nothing, save_one, taking

with_and_without = pytest.mark.parametrize("has_remedy", [True, False])


@with_and_without
@pytest.mark.loses_data_on_purpose
async def test_a_stream_that_ends_at_the_move_leaves_the_budget_to_the_exit(game, has_remedy):
    async def attend(request):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            if has_remedy:
                await request.own.wait_moving()
                nursery.cancel_scope.cancel()

    game.exit = taking(1.5)
    await game.start(2, budget=5)
    await game.move_under(shared_stream=attend)
    assert (game.events[0] == ORDERLY) == has_remedy


@pytest.mark.parametrize("remedy", ["cancel first", "change last", None])
@pytest.mark.loses_data_on_purpose
async def test_no_half_of_a_block_is_stored(game, remedy):
    async def transfer(request):
        while True:
            async with request.own.turn():
                if remedy == "change last":
                    await trio.sleep(5)
                request.own.state.points -= 1
                if remedy != "change last":
                    await trio.sleep(0.3)
                request.own.state.points += 1

    game.tasks = [transfer]
    if remedy != "cancel first":
        game.farewell = taking(0.1)
    await game.start(2)
    assert await game.move_under() == (0 if remedy else -1)


async def remind(request):
    await request.own.remind("ring", after=10)


async def test_a_reminder_that_a_handler_sets_runs_after_the_key_has_closed(game):
    await game.start(idle=2)
    await game.run(remind)
    await trio.sleep(35)
    assert [room.guests for room in game.rooms] == [[], [-1]]


async def test_a_setup_cannot_set_a_reminder(game):
    game.setup = remind
    await game.start()
    with pytest.raises(CallError, match="set it in a handler"):
        await game.run(nothing)


@with_and_without
async def test_a_checkpoint_in_the_setup_lets_a_key_notice_a_partition(cluster, has_remedy):
    game = Game(cluster, durable=True)
    if has_remedy:
        game.setup = lambda request: request.own.checkpoint()
    await game.start(2)
    await game.call()
    with cluster.isolate(game.owner):
        await trio.sleep(10)
        await game.call()
        await trio.sleep(6)
    assert (game.events[0] == CANCELLED) == has_remedy


@with_and_without
async def test_a_task_waits_for_the_creation_of_its_key(game, has_remedy):
    async def work(request):
        if has_remedy:
            async for state in request.own.changes():
                if state is not None:
                    break
        async with request.own.turn():
            if request.own.exists:
                await add_one(request)

    async def create(request):
        await trio.sleep(0.1)
        request.own.state = Score()

    game.tasks = [work]
    await game.start(auto_create=False)
    await game.run(nothing)  # if the creating call opened the key, it would race with the task for the first turn
    await game.run(create, "transact")
    await trio.sleep(1)
    assert await game.call() == int(has_remedy)


@with_and_without
async def test_a_shared_handler_feeds_a_bounded_queue_whose_task_needs_the_turn(game, has_remedy):
    inbox, readings = trio.open_memory_channel(2)

    async def store(request):
        async for _ in readings:
            await save_one(request)

    game.tasks = [store]
    await game.start()
    with trio.move_on_after(5) as burst:
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(game.run, lambda _request: inbox.send(1), "poll" if has_remedy else "run")
    assert burst.cancelled_caught != has_remedy


@with_and_without
async def test_transactions_copy_no_state_that_a_resource_reads_from_its_changes(game, has_remedy, monkeypatch):
    copies = []
    make = Memento.__init__

    def count(*arguments, **options):
        copies.append(1)
        make(*arguments, **options)

    async def read(request):
        return await anext(request.own.changes()) if has_remedy else request.own.state

    monkeypatch.setattr(Memento, "__init__", count)
    game.setup = read
    await game.start()
    for _ in range(3):
        await game.run(add_one, "transact")
    assert len(copies) == (0 if has_remedy else 3)


async def test_only_an_operator_can_delete_a_key_whose_setup_fails(game):
    async def open_board(request):
        if request.own.state.points:
            await fail(request)

    game.setup = open_board
    await game.start(idle=1)
    await game.run(save_one)
    await trio.sleep(3)
    with pytest.raises(LookupError):
        await game.run(lambda request: request.own.delete())
    await game.node.call(builtin_api.write_state, None, "game", b"k", state=b"", reminders=[], replace=True)
    assert await game.call() == 0
