"""Recognises a reminder that holds its turn while it waits for the turn of another key of the same kind.

That other key has the same reminder, so under load the two can wait for each other. A test seldom sends two such
messages at the same moment. So, as in a checker of lock order, one call is reported without any cycle.
"""

import inspect
from collections.abc import Iterable

from swimring.calls import OutgoingCall
from swimring.rpc import held_turns
from swimring.service import Service
from swimring.testing.world.runtime.fault_points import Lines, describe_lines


def describe_jam(call: OutgoingCall, lines: Lines, services: Iterable[Service]) -> str:
    """Return a warning if ``call``, which the current task makes at ``lines``, can jam; else nothing."""
    if call.key is None or not held_turns():
        return ""
    service = next((offered for offered in services if offered.name == call.ns), None)
    if service is None or (owned := service.owned.find(call.key)) is None:
        return ""
    if all(endpoint.shared for endpoint in service.endpoints if endpoint.pattern.literals.get("cmd") == call.cmd):
        return ""
    running = {code for code, _ in lines}
    for name, reminder in owned._reminder_handlers.items():  # noqa: SLF001 - no program needs it
        if getattr(inspect.unwrap(reminder.handler), "__code__", None) in running:
            return (
                f"the reminder {name!r} holds its turn while it calls {call.ns} {call.cmd} of another key of its kind "
                f"({describe_lines(lines[-1:])}). Keys that do so to each other jam: give the reminder shared=True"
            )
    return ""
