"""Gathers the symptoms of a failing database in one group, since the advice of each alone would mislead.

Only services that have met the database's errors or delays count, and errors of the program keep their own findings.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from swimring.admin.inspection.doctor_checks import BAD, Finding

from .advice import Advice, LinkedFinding, finding
from .evidence import Evidence
from .own_errors import ADVICE_BY_CAUSE

_IN_OUTAGE: Final = Advice(
    "Calls fail or wait because of the database",
    "their services cannot load or save keys",
    "repair the database first; a finding with another cause then gets its own advice",
)
_AFTER_OUTAGE: Final = Advice(
    "Calls have failed in an outage of the database",
    "the database works again, and these counts cover the last minute",
    "read `storage.failed` in the log, which has the reason",
)
_COUNTED_FOR: Final = 60.0
_STORAGE_ERRORS: Final = ("StateUnavailable", "StorageError", "OwnershipLost")
_STORAGE_PHASES: Final = ("load", "commit")
_DELAYS: Final = frozenset({*_STORAGE_PHASES, "wait", "old", "abandoned", "overload"})
_OF_ERRORS: Final = frozenset(
    ADVICE_BY_CAUSE[cause] for cause in (*_STORAGE_ERRORS, "DeadlineExceeded", "Overloaded", "CircuitOpen")
)


def gather_symptoms(findings: Iterable[Finding], evidence: Evidence) -> Iterator[Finding]:
    """Yield the findings, with one advice for all that a failing database explains."""
    reports = evidence.reports.values()
    storages = [report.ownership.storage for report in reports if report.ownership.storage]
    recoveries = [storage.recovered_ago for storage in storages if storage.recovered_ago is not None]
    services = {row.ns for report in reports for row in report.causes if row.cause in _STORAGE_ERRORS}
    if any(storage.failure or storage.row_lock for storage in storages):
        advice = _IN_OUTAGE
        services |= _delayed_services(evidence)
    elif any(seconds < _COUNTED_FOR for seconds in recoveries):
        advice = _AFTER_OUTAGE
    else:
        yield from findings
        return
    for found in findings:
        if isinstance(found, LinkedFinding) and _is_symptom(found, services):
            yield finding("faults", BAD, found.subject, found.found, advice, **found.link)
        else:
            yield found


def _is_symptom(found: LinkedFinding, services: set[str]) -> bool:
    advice = Advice(found.title, found.means, found.do)
    could_be = found.check in _DELAYS or advice in _OF_ERRORS
    return could_be and found.link.get("service") in services


def _delayed_services(evidence: Evidence) -> set[str]:
    services: set[str] = set()
    for report in evidence.reports.values():
        services.update(row.ns for row in report.delays if row.phase in _STORAGE_PHASES)
        services.update(row.ns for row in report.old_calls if row.phase in _STORAGE_PHASES)
    return services
