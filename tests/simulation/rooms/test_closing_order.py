"""The steps in which a key with resources closes, and the programs that a more generous order would harm."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio_util

from swimring import OwnershipLost, Request, Service
from swimring.service import builtin_api
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.games import CANCELLED, ORDERLY, Game, add_one, follow, logged, nothing, save_one, taking

pytestmark = pytest.mark.loses_data_on_purpose

stay = taking(1000)


def ending_after(seconds):
    async def end(request):
        await request.own.wait_moving()
        await trio.sleep(seconds)

    return end


async def transfer(request):
    """Leave 0 points after each whole block."""
    while True:
        async with request.own.turn():
            request.own.state.points -= 100
            await trio.sleep(0.3)
            request.own.state.points += 100


async def save_shielded(request):
    with trio.CancelScope(shield=True), suppress(OwnershipLost):
        await save_one(request)


# ----------------------------------------------------------------------------------------------------- 1. running calls


@pytest.mark.parametrize(("kind", "seconds"), [("run", 8.5), ("stream", 8.5), ("poll", 9.5), ("shared_stream", 9.5)])
async def test_a_call_has_the_open_object_for_most_of_the_budget(game, kind, seconds, caplog):
    seen = []

    async def answer(request):
        await ending_after(seconds)(request)
        seen.extend(game.events[0])

    await game.start(2, budget=10)
    await game.move_under(**{kind: answer})
    assert seen == ["setup", "open"]
    assert game.events[0] == ORDERLY
    assert not logged(caplog)


# ------------------------------------------------------------------------------------------ 2. calls that are cancelled


@pytest.mark.parametrize(("kind", "budget"), [("poll", None), ("shared_stream", 2)])
async def test_a_shared_call_costs_neither_the_exit_nor_unsaved_changes(game, kind, budget, caplog):
    game.tasks, game.exit = [add_one], add_one
    await game.start(2, budget=budget)
    assert await game.move_under(**{kind: stay}) == 2
    assert not logged(caplog)


async def call_lobby(game):
    await game.call("look", 1, 5, key="lobby")


async def in_a_task(wait):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)


async def in_a_generator():
    async def items():
        yield await trio.Event().wait()

    async for _ in items():
        pass


WORK = {
    "time": lambda game: taking(5)(None),
    "call": call_lobby,
    "task": lambda game: in_a_task(lambda: call_lobby(game)),
}
NEWS = {
    "event": lambda game: trio.Event().wait(),
    "queue": lambda game: trio.open_memory_channel(0)[1].receive(),
    "value": lambda game: trio_util.AsyncValue(0).wait_value(1),
    "cancellation": lambda game: trio.sleep_forever(),  # noqa: ASYNC105 - the test awaits it
    "event in a task": lambda game: in_a_task(trio.Event().wait),
    "event in a generator": lambda game: in_a_generator(),
}


@pytest.mark.parametrize(
    ("kind", "wait"), [*(("poll", wait) for wait in WORK | NEWS), ("shared_stream", "time"), ("stream", "time")]
)
async def test_a_call_with_the_object_is_warned_of_unless_it_only_waits_for_news(game, kind, wait, caplog):
    async def use_object(request):
        game.resource.of(request).guests.append(1)
        await (WORK | NEWS)[wait](game)

    await game.start(2, budget=2, one_at_a_time=False)
    await game.move_under(**{kind: use_object})
    assert game.events[0] == ORDERLY
    warnings = [record for record in caplog.records if "key 'k'" in record.getMessage()]
    assert [record.event for record in warnings] == ["key.resource_overdue"] * (wait in WORK)
    assert all(f"has waited for {kind}" in record.getMessage() for record in warnings)


async def test_a_guest_that_waits_for_an_item_of_its_channel_is_not_warned_of(game, caplog):
    async def listen(request):
        room = game.resource.of(request)
        async for guest in game.channel:
            room.guests.append(guest)

    await game.start(2, budget=2)
    await game.move_under(shared_stream=listen)
    assert game.move_took > 1.9
    assert not logged(caplog)


async def test_a_stream_without_the_turn_does_not_cost_the_exit_if_the_state_is_saved(game):
    game.tasks, game.exit = [save_one], add_one
    await game.start(2, budget=2, one_at_a_time=False)
    assert await game.move_under(stream=stay) == 2


@pytest.mark.parametrize("leave", [add_one, save_shielded])
async def test_a_deploy_does_not_make_a_player_forfeit(game, leave):
    async def play(request):
        await save_one(request)
        await game.channel.send(1)
        try:
            await trio.sleep_forever()
        finally:
            await leave(request)

    await game.start(2, budget=2, one_at_a_time=False)
    assert await game.move_under(stream=play) == 1
    assert game.events[0] == ORDERLY


@pytest.mark.parametrize("kind", ["stream", "poll"])
async def test_a_task_of_the_resource_can_send_the_guests_away_before_they_are_cancelled(game, kind, caplog):
    closed = trio.Event()
    signed_out = []

    async def send_away(request):
        await request.own.wait_moving()
        closed.set()

    async def visit(request):
        await closed.wait()
        signed_out.append(kind)
        if kind == "stream":
            await add_one(request)

    game.tasks = [send_away]
    await game.start(2, budget=2, one_at_a_time=False)
    assert await game.move_under(**{kind: visit}) == signed_out.count("stream")
    assert signed_out == [kind]
    assert game.events[0] == ORDERLY
    assert not logged(caplog)


async def save_often(request):
    while True:
        await trio.sleep(0.07)
        async with request.own.turn():
            request.own.state.points += 1000
            await request.own.checkpoint()


@pytest.mark.parametrize(("delay", "leave"), [(0, add_one), (0, save_one), (0.3, add_one), (0.3, save_one)])
async def test_the_finally_of_a_resource_saves_without_what_that_of_a_stream_has_changed(game, delay, leave):
    async def play(request):
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(delay)
                await leave(request)

    async def save_late(request):
        await taking(0.2, shield=True)(request)
        await save_shielded(request)

    game.setup, game.tasks, game.finish = save_one, [save_often], save_late
    await game.start(2, budget=2, one_at_a_time=False)
    assert await game.move_under(stream=play) % 1000 == 3  # two setups, and one ``finally``
    game.finish = nothing


async def test_a_cancelled_stream_cannot_write_after_it_has_called_another_key_of_its_node(game):
    async def play(request):
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await game.call("visit", 1, 0.3, key="lobby")
                await save_one(request)

    game.finish = taking(0.2, shield=True)
    await game.start(budget=2, one_at_a_time=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(game.attend, play, "stream")
        await trio.sleep(0.5)
        await game.node.call(builtin_api.restart_key, None, "game", b"k")
    assert await game.call() == 0
    assert game.rooms[1].guests == [1]


async def test_a_tick_does_not_count_as_a_change_by_a_cancelled_stream(game):
    async def play(request):
        try:
            await trio.sleep_forever()
        finally:
            await taking(0.1, shield=True)(request)

    game.tasks = [save_often]
    await game.start(2, budget=2, one_at_a_time=False)
    await game.move_under(stream=play)
    assert game.events[0] == ORDERLY


# --------------------------------------------------------------------------------------------------- 3. a task's block


@pytest.mark.parametrize("guests", [{}, {"poll": stay}], ids=["alone", "after the budget"])
async def test_the_running_block_ends_before_the_exit_and_the_waiting_ones_do_not_begin(game, guests, caplog):
    game.tasks, game.exit = 5 * [transfer], add_one
    await game.start(2)
    assert await game.move_under(**guests) == 1
    assert not logged(caplog)


async def test_a_block_that_begins_during_the_exit_of_an_inner_resource_ends_too(game):
    game.declare()

    @game.keys.resource
    @asynccontextmanager
    async def connection(request):
        yield
        await trio.sleep(0.1)

    game.tasks, game.exit = [transfer], add_one
    await game.start(2)
    assert await game.move_under() == 1


@pytest.mark.parametrize(("budget", "patience"), [(None, 0.9), (10, 1)])
async def test_a_long_block_delays_the_exit_by_a_second_at_most(game, budget, patience, caplog):
    async def keep_turn(request):
        async with request.own.turn():
            await trio.sleep_forever()

    game.tasks, game.exit = [keep_turn], taking(0.3)
    await game.start(2, budget=budget)
    await game.move_under()
    assert game.events[0] == ORDERLY
    assert game.move_took == pytest.approx(patience + 0.3, abs=0.05)
    assert logged(caplog) == ["key.resource_overdue"]
    assert "half of that block may be stored" in caplog.text


async def test_a_block_that_begins_during_the_exit_does_not_overwrite_its_write(game):
    async def report(request):
        while True:
            async with request.own.turn():
                await trio.sleep(0.2)
                request.own.state.points = 1

    async def sign_off(request):
        await trio.sleep(0.1)
        request.own.state.points = -1

    game.tasks, game.farewell = [report], sign_off
    await game.start(2)
    assert await game.move_under() == -1


@pytest.mark.parametrize("starter", ["resource", "handler"])
async def test_a_task_that_has_had_a_turn_follows_its_key_until_the_exit(game, starter):
    async def work(request, task_status=trio.TASK_STATUS_IGNORED):
        await add_one(request)
        task_status.started()
        await follow(request)

    game.farewell = taking(0.1)
    await game.start(2)
    if starter == "resource":
        game.tasks = [work]
    else:
        await game.run(lambda request: game.rooms[0].nursery.start(work, request))
    await game.move_under(poll=nothing)
    assert game.events[0] == ORDERLY


# --------------------------------------------------------------------------------------------------------- 4. the exit


async def add_and_hang(request):
    async with request.own.turn():
        await add_one(request)
        await trio.sleep_forever()


async def test_the_exit_of_an_inner_resource_may_cancel_the_nursery_of_an_outer_one(game):
    game.declare()

    @game.keys.resource
    @asynccontextmanager
    async def engine(request):
        yield
        game.resource.of(request).nursery.cancel_scope.cancel()

    game.exit = add_one
    await game.start(2)
    assert await game.move_under() == 1


async def test_a_guest_and_an_endless_exit_share_one_budget(game, caplog):
    game.exit = add_and_hang
    await game.start(2, budget=5)
    assert await game.move_under(shared_stream=stay) == 1
    assert 5 < game.move_took < 5.9
    assert "shared_stream: end streams at own.wait_moving()" in caplog.text
    assert "raise budget" not in caplog.text


async def test_an_endless_exit_ends_within_the_drain(game):
    game.exit = add_and_hang
    await game.start(2, {"hand_over_within": 5}, budget=5)
    assert await game.move_under() == 1
    assert game.move_took < 5


async def test_an_exit_without_time_does_not_begin(game):
    game.tasks = [add_one]
    await game.start(2, {"hand_over_within": 5.5}, budget=5)
    assert await game.move_under(shared_stream=stay) == 1
    assert game.events[0] == CANCELLED


async def test_a_block_that_is_cut_for_lack_of_time_is_not_handed_off_after_the_budget(game):
    game.tasks = [transfer]
    await game.start(2, {"hand_over_within": 5.5}, budget=5)
    assert await game.move_under(shared_stream=stay) == 0


async def test_a_next_owner_without_resources_waits_long_enough_for_a_slow_exit(cluster):
    game = Game(cluster, durable=True)
    game.exit = add_and_hang
    plain = Service("game")
    plain.own_keys(dict[str, int], durable=True, budget=4)

    @plain.on("visit", once=False)
    async def visit(request: Request, guest: int = 0, takes: float = 0) -> int:
        return request.own.state["points"]

    await game.start(budget=4)
    keys = [str(number) for number in range(8)]
    for key in keys:
        await game.call(key=key)
    [joined] = await cluster.start(1, plain, profile=QUICK, points=8)
    await trio.sleep(1)
    moved = next(key for key in keys if cluster.owner_of(key) is joined)
    assert await joined.node.call(visit, moved) == 1


async def test_the_next_owner_does_not_wait_longer_for_an_owner_that_freezes_in_its_drain(cluster):
    game = Game(cluster, durable=True)
    game.exit = stay
    await game.start(2)
    await game.call()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(game.owner.drain)
        await trio.sleep(0.5)
        game.owner.pause()
        with trio.fail_after(2.5):
            await game.call()
        game.owner.resume()


# --------------------------------------------------------------------------------------------------- 5. overdue writers


@pytest.mark.parametrize("kind", ["run", "stream"])
@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_nothing_is_stored_after_a_writer_was_cancelled_and_the_log_names_it(game, kind, one_at_a_time, caplog):
    game.exit = save_one
    await game.start(2, budget=2, one_at_a_time=one_at_a_time)
    assert await game.move_under(poll=stay, **{kind: add_and_hang}) == 0
    assert game.events[0] == CANCELLED
    assert logged(caplog) == ["key.resource_overdue", "key.overdue"]
    assert caplog.text.count(f"has waited for {kind}: ") == 2
    assert ("raise budget" in caplog.text) == (kind == "run")


@pytest.mark.parametrize(("kind", "expected"), [("run", 0), ("stream", 0), ("transact", 1)])
async def test_no_exit_stores_the_object_that_a_cancelled_call_has_changed(game, kind, expected):
    async def store_guests(request):
        request.own.state.points += game.resource.of(request).guests.count(7)

    async def join(request):
        game.resource.of(request).guests.append(7)
        await trio.sleep(3)
        await store_guests(request)

    game.exit = store_guests
    await game.start(2, budget=1)
    await game.move_under(**{kind: join})
    assert await game.call() == expected


async def test_a_reminder_that_is_cancelled_finds_its_job_at_the_next_owner(game):
    found = []

    async def work(request):
        found.append(request.own.state.points)
        try:
            await trio.sleep(3)
        finally:
            request.own.state.points = -1

    await game.start(2)
    await game.run(lambda request: request.own.remind("work", after=0.1))
    game.handler = work
    await trio.sleep(0.2)
    await game.move_under()
    await trio.sleep(5)
    assert found == [0, 0]


@pytest.mark.parametrize("guests", [{}, {"poll": stay}], ids=["alone", "beside a long poll"])
async def test_a_writer_that_ends_in_the_last_tenth_costs_only_the_exit(cluster, guests):
    game = Game(cluster, durable=False)  # a durable key would save at the writer's end, without a hand-off

    async def write(request):
        await ending_after(0.95)(request)
        await add_one(request)

    await game.start(2)
    assert await game.move_under(**guests, run=write) == 1
    assert game.events[0] == CANCELLED


@pytest.mark.parametrize("kind", ["run", "poll", "stream"])
async def test_the_old_object_has_cleaned_up_before_the_next_owners_setup(game, kind):
    seen = []

    async def look_back(_request):
        seen.append(game.events[0][-1])

    async def change_late(request):
        await ending_after(0.95)(request)
        await add_and_hang(request)

    game.setup, game.exit, game.finish = look_back, stay, taking(0.05, shield=True)
    await game.start(2, budget=1, one_at_a_time=False)
    await game.move_under(**{kind: change_late if kind == "stream" else stay})
    assert seen == ["setup", "ended"]


async def test_the_exit_stores_each_edit_that_was_confirmed_to_a_guest(game):
    """So the exit cannot run beside the guests, although its ``finally`` could then wake them."""
    confirmed = []

    async def edit(request):
        while True:
            game.resource.of(request).guests.append(1)
            await game.channel.send(1)
            confirmed.append(1)
            await trio.sleep(0.05)

    async def store(request):
        request.own.state.points = len(game.rooms[0].guests)
        await request.own.checkpoint()

    game.exit = store
    await game.start(2, budget=3)
    stored = await game.move_under(shared_stream=edit)
    assert stored >= len(confirmed) > 0
