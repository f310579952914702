"""End the waits of the test inside of the recipes of a killed node. `swimring.node.insides` ends all others."""

from collections.abc import Iterator

import trio

from swimring.node import Node
from swimring.node.insides import cancel_resources
from swimring.testing.world.runtime.call_sites import runs_code_of_user


def close_recipes(node: Node) -> set[trio.lowlevel.Task]:
    """Cancel the resources of swimring's recipes on ``node``; return their tasks, which have to run to their end.

    A subscription of the test waits in such a resource. These tasks run no code of the user, and reach the outside only
    through the node, which is closed.
    """
    roots = cancel_resources(node, lambda one: getattr(one.opener, "__module__", "").startswith("swimring.recipes."))
    return {task for root in roots for task in _own_tasks(root)}


def _own_tasks(task: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    if not runs_code_of_user(task):
        yield task
        for nursery in task.child_nurseries:
            for child in nursery.child_tasks:
                yield from _own_tasks(child)
