"""Cancellation in slices and at a turnstile."""

from functools import partial

import trio

from swimring.calls.tasks.slices import SLICE, Slices, Turnstile
from swimring.rpc.workers.event_loop import TRIO


async def test_a_cancellation_runs_each_remaining_step_once():
    done = []
    with trio.CancelScope() as scope:
        steps = [partial(done.append, number) for number in range(5 * SLICE)]
        steps.insert(SLICE + 3, scope.cancel)
        await Slices().run(iter(steps), TRIO)
    assert scope.cancelled_caught
    assert done == list(range(5 * SLICE))


async def test_a_turnstile_passes_a_crowd_in_slices_also_after_another_has_given_up(autojump_clock):
    turnstile = Turnstile(TRIO)
    passed = [0]

    class Iterations(trio.abc.Instrument):
        def before_io_wait(self, timeout):
            passed.append(0)

    async def pass_through():
        await turnstile.pass_through()
        passed[-1] += 1

    trio.lowlevel.add_instrument(Iterations())
    for gives_up in (True, False):
        with trio.fail_after(1):
            async with trio.open_nursery() as crowd:
                for _ in range(5 * SLICE):
                    crowd.start_soon(pass_through)
                if gives_up:
                    crowd.cancel_scope.cancel()
    assert (max(passed), sum(passed)) == (SLICE, 5 * SLICE)
