"""The graph of calls between services, from the reports of all nodes.

Calls are counted at the caller, which also sees those that fail before they reach a node. Clients and nodes of earlier
releases report none. Their calls are the rest: those that a handler has counted, and no caller.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, Final

from swimring.builtin import MONITORING, NAMESPACE
from swimring.observe.handler_stats import OTHER
from swimring.service import REMINDER_COMMAND

from .traffic_rows import JOB

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

OUTSIDE: Final = ""
"""The caller of calls that no service has made."""
NOISE: Final = 0.1
"""The share by which the counts of two nodes can differ, because their minutes end up to five seconds apart."""

_OWN_COMMANDS: Final = (REMINDER_COMMAND, JOB, f"{NAMESPACE}.")
"""The beginnings of commands that no client sends."""
_NUMBERS: Final = ("rate", "calls", "failed", "faults")


def arrows_of(reports: Iterable[Mapping[str, Any]], handlers: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return an arrow for each pair of a caller and another service, with its sums and those of each handler.

    ``handlers`` are the sums of `handlers_of`. The calls that had no row of their own at their caller have an arrow
    from `OTHER` to `OTHER`.
    """
    made = defaultdict[tuple[str, str], defaultdict[str, Counter[str]]](lambda: defaultdict(Counter))
    for report in reports:
        rows = report.get("callers")
        for row in filter(_is_caller_row, rows if isinstance(rows, list) else ()):
            caller = OUTSIDE if row["caller"] == NAMESPACE else row["caller"]  # a built-in command has an operator
            made[row["ns"], row["cmd"]][caller].update({name: with_faults(row)[name] for name in _NUMBERS})
    for handler in map(with_faults, handlers):
        name = handler["ns"], handler["cmd"]
        # Calls that found no handler have no service.
        if not handler["cmd"].startswith(_OWN_COMMANDS) and name != (OTHER, OTHER):
            rest = Counter(
                rate=handler["rate"], calls=handler["handled"], failed=handler["failed"], faults=handler["faults"]
            )
            rest -= sum(made[name].values(), Counter[str]())
            if rest["calls"] > NOISE * handler["handled"]:
                made[name][OUTSIDE].update(rest)
    arrows = defaultdict[tuple[str, str], list[dict[str, Any]]](list)
    for (service, cmd), callers in sorted(made.items()):
        for caller, numbers in callers.items():
            if service not in {caller, MONITORING} or cmd == service == OTHER:
                arrows[caller, service].append({"cmd": cmd, **{name: numbers[name] for name in _NUMBERS}})
    return [
        {"from": caller, "to": service, **{name: sum(row[name] for row in rows) for name in _NUMBERS}, "handlers": rows}
        for (caller, service), rows in sorted(arrows.items())
    ]


def with_faults(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a row of a report with ``faults``. A release up to 0.5 has no kinds, so each of its errors counts."""
    return {"faults": row.get("failed"), **row}


def _is_caller_row(row: object) -> bool:
    """Check that a row has the form of `CallerTraffic`. Nodes of other versions may send other forms."""
    return (
        isinstance(row, dict)
        and all(isinstance(row.get(name), str) for name in ("caller", "ns", "cmd"))
        and all(isinstance(with_faults(row).get(name), int | float) for name in _NUMBERS)
    )
