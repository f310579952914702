"""Reminders of keys on one node: how they are set, replaced and removed, and what a failure leaves."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import ConfigError
from swimring.service import KeyState, Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.node import Node

pytestmark = pytest.mark.slow


class Alarms:
    """A service with one handler that does what a test passes, and a record of the reminders that ran."""

    def __init__(self, *, at_once: int = 64) -> None:
        self.service = Service("alarms", reminders_at_once=at_once)
        self.alarms = self.service.own_keys(int, replicas=0)
        self.ran: list[tuple[float, object, str, int, int]] = []
        """Time, key, name, attempt and state of each run."""
        self.does: Callable[[KeyState[int], Reminder], Awaitable[None]] | None = None

        @self.alarms.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            await self._run(request, reminder)

        @self.alarms.on_reminder("stop", once=False)
        async def stop(request: Request, reminder: Reminder) -> None:
            await self._run(request, reminder)

    async def _run(self, request: Request, reminder: Reminder) -> None:
        own = self.alarms.of(request)
        self.ran.append((round(trio.current_time(), 1), request.key, reminder.name, reminder.attempt, own.state))
        own.state += 1
        if self.does is not None:
            await self.does(own, reminder)

    def run(self, scenario: Callable[[Alarms, Node], Awaitable[None]], *, seed: int) -> list[tuple[object, ...]]:
        """Run ``scenario`` with a node, and return when which reminder ran with which attempt."""

        async def main() -> None:
            async with open_sim_cluster() as cluster:
                (node,) = await cluster.start(1, self.service)
                await scenario(self, node.node)

        run_simulation(main, seed=seed)
        return [(time, name, attempt) for time, _, name, attempt, _ in self.ran]


def on(app: Alarms, change: Callable[[KeyState[int], Node], Awaitable[None]], *, once: bool = False) -> None:
    """Let the service answer ``set`` by a change of its reminders."""

    @app.service.on("set", once=once, cancellable=once or None)
    async def set_reminder(request: Request) -> None:
        await change(app.alarms.of(request), request.node)  # type: ignore[arg-type]


async def call_set(node: Node) -> None:
    await node.request({"ns": "alarms", "cmd": "set", "key": "k"})


async def set_and_wait(_: Alarms, node: Node) -> None:
    await call_set(node)
    await trio.sleep(950)


def test_reminders_run_after_some_seconds_or_at_a_moment(seed: int) -> None:
    async def change(own: KeyState[int], node: Node) -> None:
        await own.remind("ring", after=30)
        now = datetime.fromtimestamp(node.host.wall_ms() / 1000, UTC)
        await own.remind("stop", at=now + timedelta(minutes=2))

    app = Alarms()
    on(app, change)
    assert app.run(set_and_wait, seed=seed) == [(30.0, "ring", 1), (120.0, "stop", 1)]
    assert [state for *_, state in app.ran] == [0, 1]


def test_a_reminder_replaces_another_one_of_its_name_and_can_be_forgotten(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=30)
        await own.remind("ring", after=50)
        await own.remind("stop", after=10)
        await own.forget_reminder("stop")
        await own.forget_reminder("unknown")

    app = Alarms()
    on(app, change)
    assert app.run(set_and_wait, seed=seed) == [(50.0, "ring", 1)]


def test_a_handler_can_set_its_reminder_again(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=100)

    async def again(own: KeyState[int], _: Reminder) -> None:
        await own.remind("ring", after=100)

    app = Alarms()
    on(app, change)
    app.does = again
    assert app.run(set_and_wait, seed=seed) == [(100.0 * number, "ring", 1) for number in range(1, 10)]


def test_a_reminder_that_its_handler_sets_for_this_moment_runs_at_once(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=0)

    async def again(own: KeyState[int], _: Reminder) -> None:
        if own.state < 3:
            await own.remind("ring", after=0)

    app = Alarms()
    on(app, change)
    app.does = again
    assert app.run(set_and_wait, seed=seed) == [(0.0, "ring", 1)] * 3


def test_a_reminder_whose_handler_fails_runs_again_after_growing_pauses(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=0)

    async def fail(_own: KeyState[int], reminder: Reminder) -> None:
        if reminder.attempt < 5:
            raise ValueError("not yet")

    app = Alarms()
    on(app, change)
    app.does = fail
    times = app.run(set_and_wait, seed=seed)
    assert times == [(0.0, "ring", 1), (1.0, "ring", 2), (3.0, "ring", 3), (7.0, "ring", 4), (15.0, "ring", 5)]


def test_what_a_handler_that_takes_effect_once_sets_is_undone_if_it_raises(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=10)
        raise ValueError("no")

    async def scenario(_: Alarms, node: Node) -> None:
        with pytest.raises(ValueError, match="no"):
            await call_set(node)
        await trio.sleep(100)

    app = Alarms()
    on(app, change, once=True)
    assert app.run(scenario, seed=seed) == []


def test_what_a_handler_that_takes_effect_once_sets_runs(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=10)

    app = Alarms()
    on(app, change, once=True)
    assert app.run(set_and_wait, seed=seed) == [(10.0, "ring", 1)]


@pytest.mark.parametrize("once", [False, True])
def test_a_deletion_removes_reminders_and_later_ones_stay(seed: int, *, once: bool) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=10)
        await own.delete()
        own.state = 0
        await own.remind("stop", after=20)

    async def end(own: KeyState[int], _: Reminder) -> None:
        await own.delete()

    async def scenario(_: Alarms, node: Node) -> None:
        await set_and_wait(_, node)
        assert [key async for key in node.keys("alarms")] == []

    app = Alarms()
    on(app, change, once=once)
    app.does = end
    assert app.run(scenario, seed=seed) == [(20.0, "stop", 1)]


def test_a_key_lives_until_its_reminder_has_run(seed: int) -> None:
    app = Service("links")
    links = app.own_keys(int, forget_after=60, replicas=0)
    states = []

    @app.on("save", once=False)
    async def save(request: Request) -> None:
        links.of(request).state = 5
        await links.of(request).remind("renew", after=1000)

    @links.on_reminder("renew", once=False)
    async def renew(request: Request, reminder: Reminder) -> None:
        states.append(links.of(request).state)

    async def main() -> None:
        async with open_sim_cluster() as cluster:
            (node,) = await cluster.start(1, app)
            await node.node.call(save, "k")
            await trio.sleep(1010)
            assert states == [5]
            assert [key async for key in node.node.keys(links)] == ["k"]
            await trio.sleep(100)
            assert [key async for key in node.node.keys(links)] == []

    run_simulation(main, seed=seed)


def test_no_caller_can_run_a_reminder_early(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=10)

    async def scenario(_: Alarms, node: Node) -> None:
        await call_set(node)
        await node.request({"ns": "alarms", "cmd": "reminder ring", "key": "k"})
        await trio.sleep(20)

    app = Alarms()
    on(app, change)
    assert app.run(scenario, seed=seed) == [(10.0, "ring", 1)]


def test_a_backlog_runs_in_the_order_in_which_it_was_due_and_a_few_at_a_time(seed: int) -> None:
    running = [0, 0]

    async def work(own: KeyState[int], _: Reminder) -> None:
        running[0] += 1
        running[1] = max(running)
        await trio.sleep(1)
        running[0] -= 1

    async def scenario(app: Alarms, node: Node) -> None:
        for number in range(20):
            await node.call(later, f"k{number:02}", 10 + number / 100)
        await trio.sleep(30)

    app = Alarms(at_once=4)
    app.does = work

    @app.service.on("later")
    async def later(request: Request, after: float) -> None:
        await app.alarms.of(request).remind("ring", after=after)

    app.run(scenario, seed=seed)
    assert [key for _, key, *_ in app.ran] == [f"k{number:02}" for number in range(20)]
    assert running == [0, 4]


def test_a_reminder_of_a_busy_key_does_not_keep_others_waiting(seed: int) -> None:
    app = Alarms(at_once=1)

    @app.service.on("occupy")
    async def occupy(request: Request) -> None:
        own = app.alarms.of(request)
        await own.remind("ring", after=0)
        await trio.sleep(10)
        await own.remind("stop", after=1_000)  # changes the copy, but begins no attempt
        await trio.sleep(190)

    @app.service.on("later")
    async def later(request: Request) -> None:
        await app.alarms.of(request).remind("ring", after=1)

    async def scenario(_: Alarms, node: Node) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.call, occupy, "busy")
            await trio.sleep(0.1)
            await node.call(later, "free")
        await trio.sleep(100)

    app.run(scenario, seed=seed)
    first, second = app.ran
    assert (first[1], second[1]) == ("free", "busy")
    assert first[0] == pytest.approx(60, abs=1)
    assert 200 <= second[0] <= 270


def test_a_reminder_may_run_for_long(seed: int) -> None:
    async def change(own: KeyState[int], _: Node) -> None:
        await own.remind("ring", after=10)

    async def work(own: KeyState[int], _: Reminder) -> None:
        await trio.sleep(500)

    app = Alarms()
    on(app, change)
    app.does = work
    assert app.run(set_and_wait, seed=seed) == [(10.0, "ring", 1)]


async def test_unit_tests_call_handlers_with_a_reminder_and_set_some() -> None:
    app = Service("links")
    links = app.own_keys(int, replicas=0)

    @links.on_reminder("renew", once=False)
    async def renew(request: Request, reminder: Reminder) -> None:
        own = links.of(request)
        own.state += reminder.attempt
        await own.remind("renew", after=5)
        await own.forget_reminder("renew")

    request = Request(node=None, own=links.opened(1))  # type: ignore[arg-type]
    await renew(request, Reminder(name="renew", attempt=2))
    assert links.of(request).state == 3


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({}, "either after=SECONDS or at=DATETIME"),
        ({"after": 1, "at": datetime(2030, 1, 1, tzinfo=UTC)}, "either after=SECONDS or at=DATETIME"),
        ({"after": -1}, "seconds, from 0 on"),
        ({"after": float("nan")}, "seconds, from 0 on"),
        ({"at": datetime(2030, 1, 1)}, "a datetime with a time zone"),
    ],
)
async def test_wrong_arguments_of_a_reminder_are_refused(arguments: dict[str, object], says: str) -> None:
    own = Service("links").own_keys(int, replicas=0).opened(1)
    with pytest.raises(ConfigError, match=says):
        await own.remind("renew", **arguments)  # type: ignore[arg-type]


def test_a_reminder_has_one_async_handler_with_two_parameters() -> None:
    links = Service("links").own_keys(int, replicas=0)

    async def short(request: Request) -> None: ...

    def blocking(request: Request, reminder: Reminder) -> None: ...

    async def right(request: Request, reminder: Reminder, more: int = 5) -> None: ...

    for wrong in (short, blocking):
        with pytest.raises(ConfigError, match="async def NAME"):
            links.on_reminder("renew", once=False)(wrong)  # type: ignore[arg-type]
    assert links.on_reminder("renew", once=False)(right) is right
    with pytest.raises(ConfigError, match="a reminder has one handler"):
        links.on_reminder("renew", once=False)(right)
