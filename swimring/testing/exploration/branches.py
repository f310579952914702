"""Record which ways the user's code takes, to tell a program that has noticed a race from one that has not.

A lost update runs the same lines as the two orders do. A program that compares a version, or answers "busy", does not.
"""

import sys
from collections.abc import Callable, Hashable, Iterator, Set
from contextlib import contextmanager
from pathlib import PurePath
from types import CodeType
from typing import Final

from swimring.testing.world.runtime.call_sites import Origin, origin_of

_TOOLS: Final = 3, 4
"""The ids of `sys.monitoring` that Python reserves for no debugger, coverage tool, profiler or optimizer."""
_EVENTS: Final = sys.monitoring.events.LINE, sys.monitoring.events.BRANCH_LEFT, sys.monitoring.events.BRANCH_RIGHT


@contextmanager
def recording_branches(packages: Set[str], is_wanted: Callable[[], bool]) -> Iterator[set[Hashable]]:
    """Yield a set that gets each line and branch of the user, or of ``packages``, that runs while ``is_wanted()``."""
    taken: set[Hashable] = set()

    def note(code: CodeType, *place: int) -> object:
        file = code.co_filename
        if origin_of(file) is not Origin.USER and packages.isdisjoint(PurePath(file).parts):
            return sys.monitoring.DISABLE
        if is_wanted():
            taken.add((file, code.co_firstlineno, place))  # a fixture may import the program anew for each run
        return None

    tool = next((tool for tool in _TOOLS if sys.monitoring.get_tool(tool) is None), None)
    if tool is None:
        yield taken
        return
    sys.monitoring.use_tool_id(tool, "swimring exploration")
    try:
        for event in _EVENTS:
            sys.monitoring.register_callback(tool, event, note)
        sys.monitoring.set_events(tool, sum(_EVENTS))
        yield taken
    finally:
        sys.monitoring.free_tool_id(tool)
