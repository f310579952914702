"""The findings about stored work, with links to their keys."""

from collections.abc import Iterator

from swimring.admin.inspection.doctor_checks import Finding
from swimring.admin.inspection.stored_work import KeyFinding, unchecked

from .advice import TITLES, Advice, finding
from .evidence import Evidence


def judge_work(evidence: Evidence) -> Iterator[Finding]:
    """Yield the findings. The keys of a service of workflows are the ids of runs, and are left out."""
    for found in evidence.work.findings(for_operator=False):
        if not isinstance(found, KeyFinding):
            yield found
            continue
        subject, link = found.subject, {"view": "key", "service": found.service, "key": found.key}
        if found.service in evidence.stuck_runs:
            subject, link = f"a run of {found.service}", {"view": "workflows", "service": found.service}
        advice = Advice(TITLES[found.check], found.means, found.do)
        yield finding(found.check, found.verdict, subject, found.found, advice, **link)
    for service in evidence.unread_runs:
        yield unchecked(service, "its runs were not read")
