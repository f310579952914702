"""The ways to break each task and nursery of a running node. They come from Trio's tree, so a new one is covered."""

from __future__ import annotations

import re
from functools import partial

import trio
import trio.testing

_VARYING = re.compile(r"^swimring | (of|to) near$|(?<=multicast) .*|(?<=^swimring gossip) .*")


class BugError(Exception):
    pass


async def make_task_raise(task, error):
    """Deliver ``error`` as Trio delivers a Ctrl-C: where the task waits."""

    def throw():
        raise error

    await trio.testing.wait_all_tasks_blocked()
    task._attempt_abort(throw)


async def raise_bug(task):
    await make_task_raise(task, BugError())


async def raise_stray_cancelled(task):
    with trio.move_on_after(0):
        try:
            await trio.sleep_forever()
        except trio.Cancelled as cancelled:
            stray = cancelled
    await make_task_raise(task, stray)


async def cancel_nursery(number, task):
    task.child_nurseries[number].cancel_scope.cancel()


def tasks_below(task, path=""):
    """Yield the tasks by their paths, in which connections and workers are all alike."""
    for nursery in task.child_nurseries:
        for child in sorted(nursery.child_tasks, key=lambda child: child.name):
            below = f"{path}/{_VARYING.sub('', child.name)}"
            if not below.endswith("idle worker"):  # they come and go with the load
                yield below, child
                yield from tasks_below(child, below)


def failures_of(root):
    """Return each way to break the tree, by its description."""
    found = {}
    for path, task in [("", root), *tasks_below(root)]:
        if task is not root:
            found[f"{path} raises"] = partial(raise_bug, task)
            found[f"{path} raises Cancelled"] = partial(raise_stray_cancelled, task)
        for number in range(len(task.child_nurseries)):
            found[f"nursery {number} of {path or '/'} is cancelled"] = partial(cancel_nursery, number, task)
    return found


class Victim:
    """A node in a task of its own."""

    def __init__(self):
        self.ended = trio.Event()
        self.error = None

    async def run(self, opening, task_status):
        try:
            async with opening as self.node:
                self.root = trio.lowlevel.current_task()
                task_status.started()
                await trio.sleep_forever()
        except Exception as error:  # noqa: BLE001 - the law judges it
            self.error = error
        self.ended.set()

    def duties(self):
        """Return the shape of the tree. Either side may open a lost connection again, so that is left out."""
        return {
            (path.replace("/reception/connection from near", "/connection"), len(task.child_nurseries))
            for path, task in tasks_below(self.root)
        }
