"""Calls without a key avoid a node that hangs, is slow or fails. Breakers keep calls from what does not answer."""

from __future__ import annotations

from collections import Counter
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from swimring import CircuitOpen, HandlerFailed, Request, Service
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.calls.overload import Seen, Work, offer, outcome_of, together

pytestmark = pytest.mark.costly


class Ward:
    """The service ``work``, whose nodes can be made sick. A healthy one answers in 12 ms on average."""

    def __init__(self, **options):
        self.service = Service("work")
        self.faults, self.begun, rng = {}, Counter(), dice("ward", current_seed())

        @self.service.error
        class Declined(Exception):
            pass

        @self.service.on("work", idempotent=True, **options)
        async def work(request: Request) -> str:
            fault = self.faults.get(request.node.name) or self.faults.get(request.key)
            self.begun[request.node.name] += 1
            if fault == "hangs":
                await trio.sleep_forever()
            if fault == "fails" or (fault == "fails 30 %" and rng.random() < 0.3):
                raise ConnectionRefusedError("the database is away")
            if fault == "declines":
                raise Declined
            await trio.sleep((0.002 + rng.expovariate(100)) * (100 if fault == "100 times slower" else 1))
            return request.node.name

        self.work, self.Declined = work, Declined


@asynccontextmanager
async def ward_of(count, options=None, **settings):
    ward = Ward(**(options or {}))
    async with open_sim_cluster() as cluster:
        await cluster.start(count, ward.service)
        (caller,) = await cluster.start(1, weight=0, **settings)
        await cluster.settled()
        with caller.node.observed_by(seen := Seen()):
            yield ward, caller.node, seen


@pytest.mark.parametrize("fault", ["hangs", "100 times slower", "fails 30 %"])
def test_with_one_of_three_nodes_sick_under_one_percent_of_the_calls_fail(seed, fault):
    async def scenario():
        async with ward_of(3) as (ward, caller, seen):
            await offer(caller, {}, 60, key=None, warm=0, seconds=1)
            ward.faults["n1"] = fault
            offered = await offer(caller, {}, 60, key=None, warm=0, seconds=25)
            assert offered.goodput() > 0.99
            assert max(seen.avoided, key=seen.avoided.get) == ("n1", "failing" if "fails" in fault else "slow")

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize("places", [(1, 2, 2), (1, 3), (1, 1, 1, 1, 4)], ids=str)
def test_nodes_of_equal_weight_and_unequal_capacity_carry_a_full_load_together(places):
    async def scenario():
        async with open_sim_cluster(rules=()) as cluster:
            for count in places:
                await cluster.start(1, Work(places=count).service)
            (caller,) = await cluster.start(1, weight=0)
            await cluster.settled()
            capacity = 10 * sum(places)
            offered = await offer(caller.node, {"wait": 0.1, "pooled": True}, capacity, key=None, warm=8, seconds=10)
            assert offered.goodput(capacity) > 0.9

    run_simulation(scenario, seed=1)


def test_healthy_nodes_are_served_in_round_robin_and_one_that_has_recovered_does_so_again(seed):
    async def scenario():
        async with ward_of(3) as (ward, caller, _):

            async def shares():
                ward.begun.clear()
                for _ in range(60):
                    await outcome_of(caller, {})
                return ward.begun["n1"]

            ward.faults["n1"] = "declines"
            assert await shares() >= 10
            ward.faults["n1"] = "fails"
            assert await shares() <= 1
            ward.faults.clear()
            await trio.sleep(60)
            assert await shares() >= 10

    run_simulation(scenario, seed=seed)


def test_without_load_control_a_sick_node_keeps_its_share():
    async def scenario():
        async with ward_of(3, load_control=False) as (ward, caller, _):
            ward.faults["n1"] = "fails"
            assert Counter([await outcome_of(caller, {}) for _ in range(30)]) == {"ok": 20, "HandlerFailed": 10}

    run_simulation(scenario, seed=0)


def test_calls_stay_in_their_zone_while_it_is_healthy(seed):
    async def scenario():
        ward = Ward()
        async with open_sim_cluster() as cluster:
            await cluster.start(1, ward.service, zone="east")
            await cluster.start(2, ward.service, zone="west")
            (caller,) = await cluster.start(1, weight=0, zone="east")
            await cluster.settled()
            assert await caller.node.call(ward.work) == "n1"
            for _ in range(50):
                await outcome_of(caller.node, {})
            assert ward.begun["n1"] >= 40
            ward.faults["n1"] = "fails"
            assert Counter([await outcome_of(caller.node, {}) for _ in range(20)])["HandlerFailed"] == 1

    run_simulation(scenario, seed=seed)


def test_a_limit_for_each_attempt_takes_an_idempotent_call_to_another_node(seed):
    async def scenario():
        async with ward_of(3) as (ward, caller, _):
            ward.faults |= {"n1": "hangs", "n2": "hangs"}
            hasty, began = caller.within(5, attempt=0.5), trio.current_time()
            assert await together(*[partial(hasty.call, ward.work)] * 3) == ["n3"] * 3
            assert trio.current_time() - began < 1.3

            ward.faults["n3"] = "hangs"
            for key, idempotent in (("k", True), (None, False)):
                ward.begun.clear()
                with pytest.raises(trio.TooSlowError):
                    await hasty.request({"ns": "work", "cmd": "work", "key": key}, idempotent=idempotent)
                assert ward.begun.total() == 1

    run_simulation(scenario, seed=seed)


def test_further_attempts_after_their_limit_need_tokens():
    async def scenario():
        async with ward_of(3) as (ward, caller, _):
            ward.faults |= dict.fromkeys(("n1", "n2", "n3"), "hangs")
            hasty = partial(outcome_of, caller.within(5, attempt=0.5), {}, within=None)
            assert set(await together(*[hasty] * 100)) == {"TooSlowError"}
            assert 110 <= ward.begun.total() <= 120

    run_simulation(scenario, seed=0)


# --------------------------------------------------------------------------------------------------------- the breakers


def test_with_fail_fast_an_owner_that_does_not_answer_is_cut_off_until_a_probe_is_answered(seed):
    async def scenario():
        async with ward_of(1, fail_fast=True) as (ward, caller, seen):
            ward.faults["n1"] = "hangs"
            assert [await outcome_of(caller, {"key": key}) for key in "abcde"] == ["TooSlowError"] * 5
            with pytest.raises(CircuitOpen) as raised:
                await caller.call(ward.work, "f")
            assert 0.3 < raised.value.retry_after < 0.7
            assert (raised.value.owner, raised.value.maybe_executed, ward.begun["n1"]) == ("n1", False, 5)
            assert seen.avoided == {("n1", "breaker"): 1}

            await trio.sleep(0.7)
            assert await outcome_of(caller, {"key": "a"}, within=0.1, leaves=True) == "left"
            probes = await together(*[partial(outcome_of, caller, {"key": key}) for key in "abc"])
            assert Counter(probes) == {"TooSlowError": 1, "CircuitOpen": 2}

            ward.faults.clear()
            await trio.sleep(1.3)
            assert await outcome_of(caller, {"key": "a"}) == "ok"
            assert set(await together(*[partial(outcome_of, caller, {"key": key}) for key in "abc"])) == {"ok"}

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize(
    ("faults", "keys", "fail_fast"),
    [({"a": "hangs"}, "a", True), ({"n1": "fails"}, "abc", True), ({"n1": "hangs"}, "abc", False)],
    ids=["one key hangs", "handlers fail", "without fail_fast"],
)
def test_the_breaker_for_keys_stays_closed(faults, keys, fail_fast):
    async def scenario():
        async with ward_of(1, fail_fast=fail_fast) as (ward, caller, _):
            ward.faults |= faults
            assert "CircuitOpen" not in [await outcome_of(caller, {"key": key}) for key in keys * 8]

    run_simulation(scenario, seed=0)


@pytest.mark.parametrize(("fault", "outcome"), [("fails", "HandlerFailed"), ("hangs", "TooSlowError")])
def test_the_breaker_of_a_handler_opens_while_its_dependency_fails(seed, fault, outcome):
    async def scenario():
        async with ward_of(1, {"breaker": True}) as (ward, caller, _):
            ward.faults["n1"] = fault
            assert {await outcome_of(caller, {"key": f"k{number}"}) for number in range(11)} == {outcome}
            began = trio.current_time()
            with pytest.raises(CircuitOpen) as raised:
                await caller.within(0.2).call(ward.work, "k")
            assert (raised.value.limit, raised.value.maybe_executed, ward.begun["n1"]) == ("breaker", False, 11)
            assert trio.current_time() - began < 0.05

            await trio.sleep(0.7)
            if fault == "hangs":
                assert await outcome_of(caller, {"key": "k"}, within=0.1, leaves=True) == "left"
            else:
                with pytest.raises(HandlerFailed):
                    await caller.call(ward.work, "k")
            ward.faults.clear()
            assert await caller.within(5).call(ward.work, "k") == "n1"  # it waits for the next probe

    run_simulation(scenario, seed=seed)


def test_a_probe_that_hangs_without_a_deadline_does_not_keep_the_breaker_open(seed):
    async def scenario():
        async with ward_of(1, {"breaker": True}) as (ward, caller, _), trio.open_nursery() as nursery:
            ward.faults["n1"] = "fails"
            assert {await outcome_of(caller, {"key": f"k{number}"}) for number in range(11)} == {"HandlerFailed"}
            await trio.sleep(1)
            ward.faults["n1"] = "hangs"
            nursery.start_soon(caller.call, ward.work, "k")
            await trio.sleep(1)
            ward.faults.clear()
            assert await outcome_of(caller, {"key": "k"}, within=0.2) == "CircuitOpen"
            await trio.sleep(30)
            assert await outcome_of(caller, {"key": "k"}) == "ok"
            nursery.cancel_scope.cancel()

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize(("faults", "keys"), [({"n1": "declines"}, "abc"), ({"a": "fails"}, "aaab")])
def test_declared_errors_and_one_bad_key_leave_the_breaker_of_a_handler_closed(faults, keys):
    async def scenario():
        async with ward_of(1, {"breaker": True}) as (ward, caller, _):
            ward.faults |= faults
            assert "CircuitOpen" not in [await outcome_of(caller, {"key": key}, within=0.3) for key in keys * 10]

    run_simulation(scenario, seed=0)


@pytest.mark.parametrize("has_answered", [False, True])
@pytest.mark.parametrize("whose", ["handler", "caller"])
def test_deadlines_that_a_healthy_handler_cannot_meet_open_no_breaker_for_patient_calls(seed, whose, has_answered):
    async def scenario():
        work = Work(handler={"breaker": whose == "handler"})
        async with open_sim_cluster() as cluster:
            await cluster.start(1, work.service)
            (caller,) = await cluster.start(1, weight=0, fail_fast=whose == "caller")
            await cluster.settled()
            call = partial(outcome_of, caller.node)
            assert not has_answered or await call({"key": "k", "wait": 0.05}) == "ok"
            for number in range(30):
                assert await call({"key": f"k{number}", "wait": 0.05}, within=0.03) != "ok"
            assert await call({"key": "k", "wait": 0.05}, within=0.2) == "ok"

    run_simulation(scenario, seed=seed)
