"""The duty that watches suspects, while it does not run and when it runs again."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from swimring.gossip.loop_lag import LoopLag
from swimring.gossip.observed_membership import ObservedMembership
from swimring.gossip.suspicion_timers import SuspicionTimers
from swimring.instrument import Instruments
from swimring.swim import Profile, Rumour, Status
from tests.support.membership.gossip_nodes import Recorder, simulated
from tests.support.membership.members import member, membership


@simulated
async def test_a_suspicion_that_begins_while_the_timers_restart_is_not_lost() -> None:
    profile = Profile.lan()
    observed = ObservedMembership(membership(profile=profile, others=1), Instruments())
    duty = SuspicionTimers(observed, LoopLag(observed.membership, profile), profile)
    with trio.move_on_after(1):
        await duty.run()
    observed.accuse(member("other0", host="10.0.1.0"))
    with trio.move_on_after(60):
        await duty.run()
    found = observed.membership.get("other0")
    assert found is not None
    assert found.status is Status.DEAD


@simulated
async def test_refuted_suspicions_leave_no_timers_behind() -> None:
    profile = Profile.lan()
    observed = ObservedMembership(membership(profile=profile, others=9), Instruments())
    duty = SuspicionTimers(observed, LoopLag(observed.membership, profile), profile)
    accused = member("other0", host="10.0.1.0")
    with trio.move_on_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(duty.run)
            observed.accuse(member("other1", host="10.0.1.1"))
            for incarnation in range(6, 1006):
                alive = replace(accused, incarnation=incarnation)
                observed.apply([Rumour(member=alive)], source="other0")
                observed.accuse(alive)
                assert len(duty) < 100
    dead = [each.name for each in observed.membership.members if each.status is Status.DEAD]
    assert dead == ["other0", "other1"]


@pytest.mark.parametrize("woke", [-0.01, 0.01, 0.24, 5.0])
@simulated
async def test_a_refutation_that_arrived_while_the_process_was_paused_counts(woke: float, seed: int) -> None:
    profile = Profile.lan()
    recorder = Recorder()
    observed = ObservedMembership(membership(profile=profile, others=1), Instruments([recorder]))
    loop_lag = LoopLag(observed.membership, profile)
    accused = member("other0", host="10.0.1.0")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(loop_lag.run)
        nursery.start_soon(SuspicionTimers(observed, loop_lag, profile).run)
        observed.accuse(accused)
        (suspicion,) = observed.membership.suspicions
        await trio.sleep(1)
        stopped = suspicion.deadline + woke - trio.current_time()
        trio.lowlevel.current_clock().jump(stopped)  # type: ignore[attr-defined]  # a MockClock: its timers are all late
        await trio.sleep(0.1)  # many packets wait in our socket
        observed.apply([Rumour(member=replace(accused, incarnation=6))], source="other0")
        nursery.cancel_scope.cancel()
    assert recorder.statuses("other0") == ["suspect", "alive"]
