"""Handlers that wait without a queue, and callers that leave beside patient ones, cause no refusal."""

from __future__ import annotations

import logging
from collections import Counter

import pytest
import trio

from swimring import Rate
from swimring.policies import call_rate
from swimring.testing import current_seed, dice, run_simulation
from tests.simulation.load.test_overload import serving
from tests.support.calls.overload import STEP, Work, outcome_of

pytestmark = pytest.mark.costly


async def count_outcome(outcomes, caller, fields, **options):
    outcome = await outcome_of(caller, fields, **options)
    outcomes[outcome] += 1


@pytest.mark.slow
def test_long_polls_of_which_some_answer_at_once_and_some_are_abandoned_all_get_their_answer(seed):
    async def scenario():
        rng, patient = dice("polls", current_seed()), Counter()
        async with serving(Work()) as (_, _, caller), trio.open_nursery() as nursery:

            async def abandon(fields):
                async with trio.open_nursery() as page:
                    page.start_soon(lambda: outcome_of(caller, fields, within=30))
                    await trio.sleep(rng.uniform(1, 19))
                    page.cancel_scope.cancel()

            for number in range(700):
                await trio.sleep(rng.expovariate(12))
                fields = {"key": f"k{number}", "wait": 0.001 if rng.random() < 0.05 else 20}
                if rng.random() < 0.1:
                    nursery.start_soon(abandon, fields)
                else:
                    nursery.start_soon(lambda fields=fields: count_outcome(patient, caller, fields, within=30))
        assert patient.keys() == {"ok"}

    run_simulation(scenario, seed=seed)


@pytest.mark.slow
def test_a_backend_that_becomes_slow_without_a_queue_loses_only_the_calls_that_are_too_slow(seed):
    async def scenario():
        rng, in_time = dice("backend", current_seed()), Counter()
        async with serving(Work()) as (_, _, caller), trio.open_nursery() as nursery:
            for number in range(800):
                await trio.sleep(rng.expovariate(100))
                wait = 0.02 if number < 100 or rng.random() < 0.02 else rng.uniform(0.55, 1.03)
                counted = in_time if wait < 0.98 else Counter()
                nursery.start_soon(count_outcome, counted, caller, {"key": f"k{number}", "wait": wait})
        assert in_time["ok"] >= 0.95 * in_time.total()

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize("apart", [0, 0.01, 0.1])
@pytest.mark.parametrize("where", ["key", "at_once", "event loop"])
def test_a_few_hasty_callers_do_not_get_a_batch_refused_that_is_in_time(seed, where, apart):
    async def scenario():
        work, patient = Work(keyed=where == "key", at_once=1 if where == "at_once" else None), Counter()
        fields = {"key": "hot", "before" if where == "event loop" else "wait": STEP}
        async with serving(work, fail_fast=True) as (seen, _, caller), trio.open_nursery() as nursery:

            async def abandon():
                async with trio.open_nursery() as page:
                    page.start_soon(lambda: outcome_of(caller, fields, within=30))
                    await trio.sleep(0.15)
                    page.cancel_scope.cancel()

            for count in (50, 250):
                for _ in range(count):
                    nursery.start_soon(lambda: count_outcome(patient, caller, fields, within=30))
                for _ in range(3 if count == 50 else 0):
                    await trio.sleep(apart)
                    nursery.start_soon(abandon)
        assert (patient, seen.refused) == ({"ok": 300}, {})

    run_simulation(scenario, seed=seed)


def test_a_rate_with_a_full_table_takes_new_keys_and_logs_that_once(monkeypatch, caplog):
    async def scenario():
        async with serving(Work(rate=Rate(5 / 3600, per="key"))) as (_, _, caller):
            assert {await outcome_of(caller, {"key": f"k{number}"}) for number in range(20)} == {"ok"}
            assert await outcome_of(caller, {"key": "k19"}) == "Overloaded"

    monkeypatch.setattr(call_rate, "MAX_SUBJECTS", 10)
    with caplog.at_level(logging.WARNING):
        run_simulation(scenario, seed=0)
    assert [getattr(record, "event", "") for record in caplog.records].count("rate.full") == 1
