"""Orders and groups findings for the page.

Findings with the same meaning and remedy form one group, so an outage of 60 nodes takes no more space than that of one.
Likely causes, such as the database, stand before their symptoms, such as failing handlers.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final

from swimring.admin.inspection.doctor_checks import BAD, GOOD, Finding

from .advice import TITLES, LinkedFinding
from .evidence import Evidence
from .of_calls import judge_calls
from .of_nodes import judge_nodes
from .of_work import judge_work
from .symptoms import gather_symptoms

MOST_CASES: Final = 20
"""Cases of one group, which come the worst first. The subjects of the others are only counted."""


def findings_of(evidence: Evidence) -> list[dict[str, Any]]:
    """Return the groups of findings as JSON, the most urgent first."""
    findings = [*judge_nodes(evidence), *judge_work(evidence), *gather_symptoms(judge_calls(evidence), evidence)]
    return group_findings((finding for finding in findings if finding.verdict != GOOD), nodes=evidence.reports.keys())


def group_findings(findings: Iterable[Finding], *, nodes: Collection[str] = ()) -> list[dict[str, Any]]:
    """Group findings by meaning and remedy, and within a group those with one observation into a *case*."""
    groups: dict[tuple[str, str, str, str, str], dict[str, list[dict[str, Any]]]] = {}
    for finding in findings:
        link = None
        title = TITLES.get(finding.check, finding.check)
        if isinstance(finding, LinkedFinding):
            link = finding.link or None
            title = finding.title
        elif finding.subject in nodes:
            link = {"view": "node", "name": finding.subject}
        cases = groups.setdefault((finding.check, finding.verdict, title, finding.means, finding.do), {})
        cases.setdefault(finding.found, []).append({"name": finding.subject, "link": link})
    described: list[dict[str, Any]] = [
        {
            "check": check,
            "verdict": verdict,
            "title": title,
            "means": means,
            "do": do,
            "cases": [{"found": found, "subjects": subjects} for found, subjects in cases.items()][:MOST_CASES],
            "more": sum(map(len, [*cases.values()][MOST_CASES:])),
        }
        for (check, verdict, title, means, do), cases in groups.items()
    ]
    ranks = {check: rank for rank, check in enumerate(TITLES)}
    return sorted(described, key=lambda group: (group["verdict"] != BAD, ranks.get(group["check"], 0)))
