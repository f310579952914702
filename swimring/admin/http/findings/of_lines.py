"""The findings about sent calls. They come from the stored calls, and so last through the pauses between retries."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from swimring.admin.inspection.doctor_checks import BAD, WARN

from .advice import about_node, finding

if TYPE_CHECKING:
    from collections.abc import Iterator

    from swimring.admin.inspection.doctor_checks import Finding
    from swimring.admin.inspection.node_reports import LineRow, Report

    from .evidence import Evidence

LONG_WAIT: Final = 60.0
"""Seconds after which a call that fails is a fault, and any other waiting call a warning."""


def judge_lines(evidence: Evidence) -> Iterator[Finding]:
    """Yield a finding for each line that fails, is full or waits long, the oldest first."""
    troubled: list[LineRow] = []
    for report in evidence.reports.values():
        sent = report.sent_calls
        lines = [line for line in sent.lines if _is_troubled(line, report)]
        troubled += lines
        if lines and (sent.unlisted_lines or sent.unlisted_senders):
            found = f"it does not list {sent.unlisted_lines:,} more receivers of these keys"
            found += f", and {sent.unlisted_senders:,} keys whose calls are younger"
            yield about_node("sent", WARN, report.name, found)
    for line in sorted(troubled, key=lambda line: -line.age):
        verdict = BAD if line.failures and line.age >= LONG_WAIT else WARN
        subject = f"key {line.key} of {line.ns}"
        yield finding("sent", verdict, subject, _describe(line), view="key", service=line.ns, key=line.key)


def _is_troubled(line: LineRow, report: Report) -> bool:
    waits_long = line.age >= LONG_WAIT and not report.reminders_paused
    return line.failures > 0 or line.is_full or waits_long


def _describe(line: LineRow) -> str:
    to = line.receiver
    found = "a damaged call" if to is None else f"its call of {to.ns} {to.cmd} to key {to.key}"
    found += f" has waited for {line.age:,.0f} s"
    if line.failures:
        times = "once" if line.failures == 1 else f"{line.failures:,} times"
        found += f", and has failed {times}, last with {line.error_class or 'an unknown error'}"
    if line.calls > 1:
        found += f"; {line.calls - 1:,} more behind it"
    if line.is_full:
        found += "; the sending key is full"
    return found
