"""Bounds that a program or an operator sets: ``at_once``, ``queue_for`` and rates."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from swimring import Blocked, ConfigError, Overloaded, Rate, Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.calls.overload import CAPACITY, STEP, Seen, Work, offer, outcome_of, together


def with_nodes(work, *, servers=1, **settings):
    """Run the decorated scenario with a node of ``work``, two callers, and the refusals of that node."""

    @asynccontextmanager
    async def nodes():
        async with open_sim_cluster() as cluster:
            server, *_ = await cluster.start(servers, work.service)
            callers = await cluster.start(2, weight=0, **settings)
            await cluster.settled()
            with server.node.observed_by(seen := Seen()):
                yield server.node, callers[0].node, callers[1].node, seen.refused

    async def run(scenario):
        async with nodes() as found:
            await scenario(*found)

    return lambda scenario: run_simulation(run, scenario, seed=0)


async def burst(caller, count, fields=None, *, key=None, within=0.1):
    calls = [{"key": key or f"k{number}", **(fields or {})} for number in range(count)]
    return Counter(await together(*[partial(outcome_of, caller, one, within=within) for one in calls]))


@pytest.mark.parametrize("limits", [{"at_once": 3}, {"handler": {"at_once": 3}}], ids=["service", "handler"])
def test_at_once_bounds_the_handlers_that_run_and_the_others_wait(limits):
    work = Work(**limits)

    @with_nodes(work)
    async def _(server, caller, other, refused):
        assert await burst(caller, 30, {"wait": 0.1}, within=5) == {"ok": 30}
        assert (work.most_running, refused) == (3, {})


@pytest.mark.parametrize(
    ("limits", "limit"),
    [({"at_once": 4}, "load"), ({"handler": {"at_once": 4}}, "handler")],
    ids=["service", "handler"],
)
def test_the_line_for_a_place_has_a_proof(limits, limit):
    @with_nodes(Work(**limits))
    async def _(server, caller, other, refused):
        assert (await offer(caller, {"wait": 4 * STEP}, 3 * CAPACITY, warm=2.5, seconds=1)).goodput(CAPACITY) > 0.9
        assert refused.keys() == {limit}


def test_the_waiters_of_a_hot_key_and_open_streams_hold_no_place_of_the_service():
    work = Work(keyed=True, at_once=2)

    @work.service.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()

    @with_nodes(work)
    async def _(server, caller, other, refused):
        async with caller.open(watch) as one, caller.open(watch) as two:
            assert [await anext(one), await anext(two)] == [1, 1]
            hot = partial(burst, caller, 20, {"wait": 0.1}, key="hot", within=5)
            assert await together(hot, partial(burst, other, 5)) == [{"ok": 20}, {"ok": 5}]


def test_the_bound_of_a_handler_counts_its_streams():
    work = Work()

    @work.service.on("watch", at_once=1)
    async def watch(request: Request) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()

    @with_nodes(work)
    async def _(server, caller, other, refused):
        async with caller.open(watch) as first:
            await anext(first)
            with pytest.raises(trio.TooSlowError):
                async with other.within(1).open(watch) as second:
                    await anext(second)
        async with other.within(1).open(watch) as third:
            assert await anext(third) == 1


@pytest.mark.parametrize(
    ("work", "fields", "key"),
    [
        ({}, {"before": STEP}, "many"),
        ({"keyed": True}, {"wait": STEP}, "hot"),
        ({"at_once": 1}, {"wait": STEP}, "many"),
    ],
    ids=["event loop", "key", "place"],
)
def test_queue_for_keeps_answers_quick_in_every_line(work, fields, key):
    @with_nodes(Work(queue_for=0.05, **work))
    async def _(server, caller, other, refused):
        offered = await offer(caller, fields, 3 * CAPACITY, key=key, warm=0.5, seconds=1.5)
        assert offered.goodput(CAPACITY) > 0.85
        assert offered.median < 0.2


def test_queue_for_ends_the_wait_behind_a_handler_that_hangs_and_middleware_sees_that():
    work, errors = Work(at_once=1, queue_for=0.05), []

    @work.service.middleware
    async def watch(request, call_next):
        try:
            return await call_next(request)
        except Overloaded as error:
            errors.append(error.limit)
            raise

    @with_nodes(work, fail_fast=True)
    async def _(server, caller, other, refused):
        assert await burst(caller, 3, {"wait": 5}, within=None) == {"ok": 1, "Overloaded": 2}
        assert errors == ["load", "load"]


def test_a_refused_call_whose_deadline_is_lifted_ends_with_the_refusal():
    @with_nodes(Work(at_once=1, queue_for=0.05), load_control=False)
    async def _(server, caller, other, refused):
        async def lift(scope):
            await trio.sleep(0.5)
            scope.deadline = math.inf

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(outcome_of, other, {"key": "a", "wait": 100}, within=None))
            await trio.sleep(0.1)
            with trio.fail_after(60), trio.move_on_after(1) as scope:
                nursery.start_soon(lift, scope)
                assert await outcome_of(caller, {"key": "b"}, within=None) in {"Overloaded", "DeadlineExceeded"}
            nursery.cancel_scope.cancel()


def test_middleware_may_run_a_bounded_handler_twice_at_once():
    work = Work(at_once=5)

    @work.service.middleware
    async def twice(request, call_next):
        return sum(await together(*[partial(call_next, request)] * 2))

    @with_nodes(work)
    async def _(server, caller, other, refused):
        assert await caller.call(work.work, "k", wait=0.1) == 2


def test_a_call_that_takes_effect_once_does_so_after_refusals():
    work = Work(at_once=1, queue_for=0.01)
    counts = work.service.own_keys(int, replicas=0)

    @work.service.on("add", once=True, cancellable=True)
    async def add(request: Request) -> int:
        await trio.sleep(0.05)
        counts.of(request).state += 1
        return counts.of(request).state

    @with_nodes(work)
    async def _(server, caller, other, refused):
        results = await together(*[partial(caller.call, add, key) for key in "ab" * 10])
        assert sorted(results) == sorted([*range(1, 11)] * 2)
        assert refused


# ---------------------------------------------------------------------------------------------------------------- rates


def test_a_rate_for_each_key_is_exact_in_the_cluster():
    @with_nodes(Work(handler={"rate": Rate(1, per="key", burst=5)}), servers=3)
    async def _(server, caller, other, refused):
        for key in "abc":
            assert await burst(caller, 4, key=key) + await burst(other, 4, key=key) == {"ok": 5, "Overloaded": 3}


def test_a_rate_for_each_peer_leaves_other_callers_alone():
    @with_nodes(Work(rate=Rate(2, per="peer")))
    async def _(server, caller, other, refused):
        assert await burst(caller, 10) == {"ok": 2, "Overloaded": 8}
        assert await burst(other, 2) == {"ok": 2}
        assert refused == {"rate": 8}


def test_a_call_above_a_rate_waits_if_it_has_the_time_and_else_raises_at_once():
    work = Work(rate=Rate(0.5))

    @with_nodes(work)
    async def _(server, caller, other, refused):
        began = trio.current_time()
        await caller.call(work.work, "k")
        with pytest.raises(Overloaded) as raised:
            await caller.within(1).call(work.work, "k")
        assert (raised.value.limit, round(raised.value.retry_after, 1)) == ("rate", 2)
        assert trio.current_time() - began < 0.1
        await caller.within(3).call(work.work, "k")
        assert 2 <= trio.current_time() - began < 2.2
        assert refused.total() <= 3


def test_a_call_that_one_rate_refuses_does_not_count_in_another():
    @with_nodes(Work(rate=Rate(3), handler={"rate": Rate(1, per="key")}))
    async def _(server, caller, other, refused):
        assert await burst(caller, 10, key="hot") == {"ok": 1, "Overloaded": 9}
        assert await burst(caller, 2) == {"ok": 2}


def test_a_rate_of_zero_blocks_calls_casts_and_streams_at_once():
    work = Work(rate=Rate(0))

    @work.service.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        yield 1

    @with_nodes(work)
    async def _(server, caller, other, refused):
        with pytest.raises(Blocked):
            await caller.call(work.work, "k")
        with pytest.raises(Blocked):
            async with caller.follow(watch, "k") as items:
                await anext(items)
        await caller.cast({"ns": "work", "cmd": "work"})
        await trio.sleep(1)
        assert (refused, work.begun) == ({"blocked": 3}, 0)


def test_reminders_pass_a_block():
    work, reminded = Work(), trio.Event()
    keys = work.service.own_keys(int, replicas=0)

    @keys.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        reminded.set()

    @work.service.on("set")
    async def set_reminder(request: Request) -> None:
        await keys.of(request).remind("ring", after=1)

    @with_nodes(work)
    async def _(server, caller, other, refused):
        await caller.call(set_reminder, "k")
        server.override_limits({"rate/work": 0})
        with trio.fail_after(5):
            await reminded.wait()


# ------------------------------------------------------------------------------------------------------------ overrides


def test_overrides_replace_the_limits_of_the_code_until_they_are_dropped():
    work = Work(at_once=2)

    @with_nodes(work)
    async def _(server, caller, other, refused):
        async def most_running(settings):
            server.override_limits(settings)
            work.most_running = 0
            assert await burst(caller, 10, {"wait": 0.1}, within=5) == {"ok": 10}
            return work.most_running

        assert await most_running({"at_once/work": 5, "rate/elsewhere": 0}) == 5
        assert await most_running({"at_once/work/work": 1}) == 1
        assert await most_running({}) == 2


def test_an_override_limits_the_callers_that_match_and_the_longest_pattern_wins():
    @with_nodes(Work())
    async def _(server, caller, other, refused):
        settings = {"rate/work/n*": 0, f"rate/work/{other.name}*": 2}
        server.override_limits(settings)
        assert await burst(caller, 3) == {"Blocked": 3}
        assert await burst(other, 3) == {"ok": 2, "Overloaded": 1}
        server.override_limits({**settings, "queue_for/work": 1})
        assert await burst(other, 1) == {"Overloaded": 1}
        for wrong in ({"rate": 1}, {"rate/work": -1}, {"rate/work": "5"}, {"at_once/work": 0}, {"queue_for/work/x": 1}):
            with pytest.raises(ConfigError):
                server.override_limits(wrong)
        for name in ("rate/work", "queue_for/work"):  # no float holds it, and a setting for all would end every node
            with pytest.raises(ConfigError):
                server.override_limits({name: 10**400})
        assert await burst(caller, 1) == {"Blocked": 1}
        server.override_limits({})
        assert await burst(caller, 3) == {"ok": 3}


@pytest.mark.parametrize("wrong", [{"at_once": 0}, {"at_once": 1.5}, {"queue_for": -1}, {"rate": 100}])
def test_a_wrong_bound_is_refused_where_it_is_declared(wrong):
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        Service("api", **wrong)


def test_a_handler_with_items_has_no_breaker():
    async def watch(request: Request) -> AsyncIterator[int]:
        yield 1

    with pytest.raises(ConfigError, match="breaker"):
        Service("api").on("watch", breaker=True)(watch)
