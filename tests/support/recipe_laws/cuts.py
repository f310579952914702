"""Interrupt an operation at one point after the other, until it is over before its point."""

import itertools
from contextlib import suppress

import trio

from swimring import CallError

WAYS = "cancel", "deadline", "crash", "drain"
"""A cancellation after a step of any task of the cluster; a deadline; or that cancellation and the end of a node."""
_TICK = 0.00025
_STEPS_BETWEEN_FAULTS = 7


class Cut(trio.abc.Instrument):
    """One interruption.

    Attributes:
        calm: the seconds after which all that it has left behind has to be settled.
        nursery: for the tasks of the trial.
    """

    def __init__(self, way, point, victim, nursery):
        self.way = way
        self.ends_node = way in {"crash", "drain"}
        self.calm = 4.0 if self.ends_node else 0.2
        self.nursery = nursery
        self.was_hit = False
        self._point = point
        self._steps_left = point * (_STEPS_BETWEEN_FAULTS if self.ends_node else 1)
        self._victim = victim
        self._scope = trio.CancelScope()

    async def __call__(self, function, *args):
        """Run the operation; return whether it has ended by itself."""
        if self.way == "deadline":
            with trio.move_on_after(self._point * _TICK), suppress(CallError):
                await function(*args)
                return True
            self.was_hit = True
            return False
        if not self._point:
            self._hit()
        trio.lowlevel.add_instrument(self)
        try:
            with self._scope:
                await function(*args)
        finally:
            trio.lowlevel.remove_instrument(self)
        return not self._scope.cancelled_caught

    def after_task_step(self, task):
        self._steps_left -= 1
        if self._steps_left == 0:
            self._hit()

    def _hit(self):
        self.was_hit = True
        self._scope.cancel()
        if self.ends_node:
            self.nursery.parent_task.context.copy().run(self.nursery.start_soon, self._end_victim)

    async def _end_victim(self):
        if self.way == "crash":
            self._victim.crash()
        else:
            await self._victim.drain()


async def sweep(world, trial, way, *, stride):
    """Run ``trial(world, key, cut)`` with a new key for each point, or for one point in ``stride``."""
    misses = 0
    for point in itertools.count(0, stride):
        victim = world.victims[point % 2]
        try:
            async with trio.open_nursery() as nursery:
                cut = Cut(way, point, victim, nursery)
                with trio.fail_after(60):
                    await trial(world, f"k{point}", cut)
        except Exception as error:
            error.add_note(f"{way} at point {point}")
            raise
        if not victim.running:
            await victim.restart()
            await world.cluster.settled()
            await trio.sleep(cut.calm)
        misses = 0 if cut.was_hit else misses + 1
        if misses == 3:  # one key may have its owner nearer than the next
            return
