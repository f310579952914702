"""The part of a failed test's report that explains a timeout: which calls had no answer, and where they were waiting.

A test that hangs fails with a bare ``TooSlowError`` in its own line, while the cause is a handler on some node. So the
report lists the calls that had just passed their deadline, and those that were still open, each with its line of code.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from swimring.builtin import NAMESPACE
from swimring.identity import Key
lazy from swimring.testing.world.runtime.call_log import CallLog

_MOST_CALLS: Final = 8
_MOST_LOCATIONS: Final = 4
_RECENT: Final = 1.0
"""Virtual seconds before the failure in which a time-out counts. The test's clean-up lies between the two."""


def unfinished_calls(log: CallLog) -> list[str]:
    """Return a paragraph about the calls that had no answer when the test failed; nothing without such calls."""
    counts = Counter([*_timed_out(log), *_open(log)])
    if not counts:
        return []
    lines = [f"calls without an answer when the test failed, at {log.failed_at:.3f} s:"]
    for (title, *locations), count in list(counts.items())[:_MOST_CALLS]:
        if count > 1:
            title += f" ({count} times)"
        lines.append(f"    {title}")
        lines += [f"        waits in {location}" for location in locations[:_MOST_LOCATIONS]]
    if hidden := sum(list(counts.values())[_MOST_CALLS:]):
        lines.append(f"    and {hidden} more")
    return [*lines, ""]


def _timed_out(log: CallLog) -> Iterator[tuple[str, ...]]:
    for call in reversed(log.timeouts):
        if log.failed_at - call.at <= _RECENT:
            yield (f"{_name(call.ns, call.cmd, call.key)} from {call.node} passed its deadline at {call.at:.3f} s",)


def _open(log: CallLog) -> Iterator[tuple[str, ...]]:
    """Yield the title of each open call, with the innermost lines of its handler and of the tasks below that."""
    for node, calls in log.open_calls.items():
        for call in calls:
            if call.ns != NAMESPACE:
                own = call.where[-1:]
                below = sorted({child.where[-1] for child in call.children if child.where})
                yield f"{_name(call.ns, call.cmd, call.key)} from {call.peer} runs on {node}", *own, *below


def _name(ns: str, cmd: str, key: Key | None) -> str:
    if key is None:
        return f"{ns} {cmd}"
    return f"{ns} {cmd} {key!r:.80}"
