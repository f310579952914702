"""The order of tasks as numbers: zeros are the order of creation, and a recorded order repeats the run."""

import contextlib
import itertools

import pytest
import trio

from swimring.errors import ConfigError
from swimring.testing import run_simulation
from swimring.testing.world.runtime.task_order import Iteration, check_decisions, decisions_of, ordering

pytestmark = pytest.mark.slow


def take_steps(block, *, seed, steps=1):
    """Return the order in which three tasks take their steps within ``block``, and the value of the block."""
    taken = []

    async def work(name):
        for _ in range(steps):
            await trio.sleep(1)
            taken.append(name)

    async def main():
        with block as iterations:
            async with trio.open_nursery() as nursery:
                for name in "abc":
                    nursery.start_soon(work, name, name=name)
        return iterations

    iterations = run_simulation(main, seed=seed)
    return "".join(taken), iterations


def test_each_order_has_a_number_and_zero_is_the_order_of_creation(seed):
    for decision, order in enumerate(itertools.permutations("abc")):
        taken, iterations = take_steps(ordering({("a", "b", "c"): {2: decision}}), seed=seed, steps=3)
        assert taken == f"abc{''.join(order)}abc"
        assert [str(iteration) for iteration in iterations] == [f"at 2.000 s: {', then '.join(order)}"][:decision]


def test_recording_changes_no_run_and_the_record_repeats_it_under_another_seed(seed):
    shuffled, _ = take_steps(contextlib.nullcontext(), seed=seed, steps=20)
    recorded, iterations = take_steps(ordering(None), seed=seed, steps=20)
    assert recorded == shuffled != "abc" * 20
    assert take_steps(ordering(decisions_of(iterations)), seed=seed + 1, steps=20) == (shuffled, iterations)


def test_the_name_of_a_task_has_no_module_and_no_address():
    class Job:
        async def __call__(self):
            pass

    async def main():
        with ordering(None) as iterations:
            for _ in range(10):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(Job())
                    nursery.start_soon(trio.lowlevel.checkpoint)
                    await trio.lowlevel.checkpoint()
        return iterations

    groups = decisions_of(run_simulation(main, seed=0))
    assert ("the test", f"<{__name__}.{Job.__qualname__} object>", "checkpoint") in groups


@pytest.mark.parametrize("arguments", [(), ([0, 1],), ({"a": {0: 1}},), ({("a", "b"): [1]},), ({("a", "b"): {0: 2}},)])
def test_a_mark_in_another_form_is_refused(arguments):
    with pytest.raises(ConfigError, match="swimring_order"):
        check_decisions(arguments)
    assert check_decisions([decisions_of([Iteration(("a", "b"), 0, 1)])]) == {("a", "b"): {0: 1}}
