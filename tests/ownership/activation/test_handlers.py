"""What the handlers of an open key meet when it is deleted, expires, rests or moves, and after their own mistakes."""

from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
import trio

from swimring import HandlerFailed, Objects, Overloaded, OwnershipLost, Reminder, Reply, Request, Service
from swimring.identity import Fence
from swimring.ownership.activation.opening import Opening
from swimring.ownership.activation.resting import try_to_rest
from swimring.ownership.activation.running_calls import STREAM_ENDS_WITHIN
from swimring.ownership.activation.turn_ages import SAMPLE_INTERVAL, TurnAges
from swimring.ownership.activation.write_window import FOLLOWERS_RETURN, WriteWindow
from swimring.recipes import WorkflowRun, Workflows
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.one_key import open_key
from tests.support.state.ownership_nodes import open_nodes


async def start(cluster, *services):
    [member] = await cluster.start(1, *services, profile=QUICK, points=8)
    return member.node


async def test_a_call_fails_if_it_leaves_a_durable_state_that_cannot_be_stored(cluster):
    app = Service("counters")
    app.own_keys(int, durable=True)

    @app.on("set", once=False)
    async def set_to(request: Request, value: int | str) -> int:
        before = request.own.state
        request.own.state = value
        return before

    node = await start(cluster, app)
    await node.call(set_to, "k", 1)
    with pytest.raises(HandlerFailed):
        await node.call(set_to, "k", "two")
    assert await node.call(set_to, "k", 3) == 1


@pytest.mark.loses_data_on_purpose
async def test_a_shared_handler_that_changes_its_state_is_logged_once(cluster, caplog):
    app = Service("lists")
    app.own_keys(list[int], replicas=0)

    @app.on("append", shared=True)
    async def append(request: Request) -> int:
        request.own.state.append(1)
        return len(request.own.state)

    node = await start(cluster, app)
    assert [await node.call(append, "k") for _ in range(2)] == [1, 1]
    assert caplog.text.count("own.state of key 'k' was changed while lists:append ran") == 1


async def test_a_record_that_is_added_after_the_deletion_by_another_call_is_refused(cluster):
    app = Service("chat")
    posts = app.own_keys(int, durable=True, one_at_a_time=False).records("posts", str)

    @app.on("say", once=False)
    async def say(request: Request, text: str, after: float = 0) -> None:
        records = posts.of(request)
        await trio.sleep(after)
        async with request.own.turn():
            records.append(text)

    @app.on("clear")
    async def clear(request: Request) -> None:
        await request.own.delete()

    @app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        return [record.value for record in await posts.of(request).page()]

    node = await start(cluster, app)
    await node.call(say, "room", "old")
    with pytest.RaisesGroup(OwnershipLost):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.call, say, "room", "new", 1)
            await trio.sleep(0.5)
            await node.call(clear, "room")
    await cluster.power_cut()
    assert await cluster.nodes[0].node.call(read, "room") == []


async def test_a_deleted_key_starts_its_workflow_run_without_loading_a_new_state(cluster):
    loads = []

    async def load(key):
        loads.append(key)
        return 0

    app, flows = Service("carts"), Workflows("flows")
    flows.started_by(app.own_keys(int, durable=True, initial=load))

    @flows.workflow("ship")
    async def ship(run: WorkflowRun) -> str:
        return "shipped"

    @app.on("check out", once=True, cancellable=True)
    async def check_out(request: Request) -> None:
        await ship.start(request.own, "order")
        await request.own.delete()

    node = await start(cluster, app, flows)
    await node.call(check_out, "ada")
    assert (await ship.result(node, "order"), loads) == ("shipped", ["ada"])


async def test_a_follower_does_not_keep_its_key_from_expiring(cluster):
    app = Service("counters")
    counters = app.own_keys(int, forget_after=3, replicas=0)

    @app.on("add", once=True)
    async def add(request: Request) -> None:
        request.own.state += 1

    @app.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[int | None]:
        async for state in request.own.changes():
            yield state

    node = await start(cluster, app)
    await node.call(add, "k")
    with trio.fail_after(counters.limits.ignore_after + 0.5):
        async with node.open(watch, "k") as states:
            assert await anext(states) == 1
            with pytest.raises(OwnershipLost):
                await anext(states)
    async with node.open(watch, "k") as states:
        assert await anext(states) is None


@pytest.mark.parametrize(("access", "rests"), [("once", True), ("turn", False)])
async def test_a_key_whose_write_was_refused_rests_only_if_that_was_undone(autojump_clock, monkeypatch, access, rests):
    async def add(own):
        own.state.cents += 1
        await own.checkpoint()

    async with open_key(monkeypatch) as key:
        key.is_full = True
        assert type(await key.outcome(add, access=access)) is Overloaded
        await trio.lowlevel.checkpoint()  # the `Cancelled` that began this step can keep the call's frames
        [activation] = key.owner.ownership._activations.snapshot()
        assert try_to_rest(activation) == activation.lease.is_closed == rests


@pytest.mark.parametrize(
    ("last_owner", "was_released", "waits"), [("other", False, True), ("other", True, False), ("me", False, False)]
)
async def test_writes_fill_only_half_of_a_window_until_the_followers_of_a_lost_owner_are_back(
    autojump_clock, last_owner, was_released, waits
):
    restored = SimpleNamespace(last_write=(Fence(1, last_owner), 100), sequence=100)
    lease = SimpleNamespace(restored=restored, released_by=last_owner if was_released else None)
    kept = SimpleNamespace(lease=lease, get_state=list, count_checkpoints=lambda: 100 + written)
    window = WriteWindow(kept, lambda _state, count: count >= 10, me="me")
    written = 4
    assert not window.would_outrun_followers()
    written = 5
    assert window.would_outrun_followers() == waits
    await trio.sleep(FOLLOWERS_RETURN)
    assert not window.would_outrun_followers()


async def test_a_key_with_a_reminder_does_not_expire_before_it(cluster):
    app = Service("counters")
    counters = app.own_keys(int, forget_after=3, replicas=0)

    @app.on("add", once=True, cancellable=True)
    async def add(request: Request) -> int:
        await request.own.remind("ring", after=60)
        request.own.state += 1
        return request.own.state

    @counters.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        pass

    node = await start(cluster, app)
    await node.call(add, "k")
    await trio.sleep(20)
    assert await node.call(add, "k") == 2


@pytest.mark.parametrize("shared", [False, True])
async def test_the_stream_of_a_reply_keeps_its_key_open_beyond_the_idle_time(cluster, shared):
    app = Service("counters")
    app.own_keys(int, idle=1, replicas=0)

    async def count_slowly():
        await trio.sleep(3)
        yield 7

    @app.on("count", shared=shared)
    async def count(request: Request) -> Reply[None]:
        return Reply(None, streams={"numbers": Objects(count_slowly(), int)})

    node = await start(cluster, app)
    async with node.open(count, "k") as call:
        reply = await call.result()
        await trio.sleep(2)
        assert node.ownership_statistics().scopes == 1
        assert [number async for number in reply.streams["numbers"].objects(int)] == [7]


@pytest.mark.parametrize(("kind", "is_shared"), [(tuple[int, ...], True), (list[int], False)])
async def test_shared_handlers_get_the_same_object_only_if_it_is_immutable(autojump_clock, kind, is_shared):
    async def read(own):
        return own.state

    owned = Service("kv").own_keys(kind, initial=lambda _key: kind([1, 2]), replicas=0)
    async with open_nodes("a") as (a,):
        _, second, third = [await a.ownership.run(owned, "k", read, access="shared") for _ in range(3)]
    assert (second is third) == is_shared


@pytest.mark.parametrize(("patience", "lines"), [(0.5, 0), (2, 1)])
async def test_a_load_whose_callers_have_left_is_logged_if_it_has_taken_long(autojump_clock, caplog, patience, lines):
    async def hang(_key_or_own):
        await trio.sleep_forever()

    owned = Service("kv").own_keys(int, initial=hang, replicas=0)
    async with open_nodes("a") as (a,):
        with trio.move_on_after(patience):
            await a.ownership.run(owned, "k", hang)
        await trio.sleep(1)
    assert [record.event for record in caplog.records] == ["key.load_cancelled"] * lines


def test_an_opening_is_abandoned_only_after_a_call_has_come_and_gone():
    opening = Opening()
    assert not opening.is_abandoned()
    opening.note_call(is_read=False)
    assert opening.is_abandoned()


@pytest.mark.parametrize("steps", ["follow move", "move follow"])
async def test_a_follower_does_not_use_the_budget_of_its_moving_key(autojump_clock, steps):
    async def follow(own):
        for step in steps.split():
            if step == "follow":
                own.changes()
            else:
                a.ownership._leases.release(a.ownership._leases.get(("kv", b"k")))
        await trio.sleep_forever()

    owned = Service("kv").own_keys(int, budget=10, replicas=0)
    async with open_nodes("a") as (a,):
        await trio.sleep(100)
        began = trio.current_time()
        with pytest.raises(OwnershipLost):
            await a.ownership.run(owned, "k", follow)
        assert trio.current_time() - began == pytest.approx(STREAM_ENDS_WITHIN)


async def test_a_block_that_waits_for_the_turn_goes_on_waiting_when_its_key_moves(autojump_clock):
    events = []

    async def take_turn_again(own):
        own.changes()
        await trio.sleep(1)
        async with own.turn():
            events.append("block")

    async def hold_turn(_own):
        await trio.sleep(2)
        a.ownership._leases.release(a.ownership._leases.get(("kv", b"k")))
        await trio.sleep(STREAM_ENDS_WITHIN / 2)
        events.append("handler")

    owned = Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(a.ownership.run, owned, "k", take_turn_again)
        await trio.sleep(0.5)
        await a.ownership.run(owned, "k", hold_turn)
    assert events == ["handler", "block"]


def test_the_age_of_a_turn_counts_from_its_first_sample_and_heartbeats_take_one_in_each_interval():
    open_keys = []
    ages = TurnAges(open_keys, lambda: now)
    now = 100
    ages.heartbeat()
    open_keys.append(SimpleNamespace(has_calls=True, current_turn=1, owned=SimpleNamespace(service="kv")))
    for intervals in 0.5, 1, 2:
        now = 100 + intervals * SAMPLE_INTERVAL
        ages.heartbeat()
    assert ages.oldest(["kv", "idle"]) == {"kv": SAMPLE_INTERVAL, "idle": 0}
