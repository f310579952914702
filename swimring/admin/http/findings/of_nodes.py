"""The findings about members, services and nodes. Most thresholds are those of the example alerts."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from swimring.admin.inspection import doctor_checks
from swimring.admin.inspection.doctor_checks import BAD, FAILED_DIALS, WARN, Finding
from swimring.admin.inspection.node_reports import Event, Report
from swimring.builtin import MONITORING
from swimring.swim import LAST_INCARNATION, Member, Status, withdrawn_services

from .advice import about_node, finding
from .evidence import Evidence

LONG_LAG: Final = 0.5
LASTING_LAG: Final = 20.0
"""Seconds of a minute in which an event loop was late, from which shorter lags count."""
LATE_REMINDER: Final = 60.0
FULL_MEMORY: Final = 0.8
REFUSING_MEMORY: Final = 15 / 16
MANY_DELETED: Final = 0.07
FLAPS: Final = 4

_WITHOUT_NODE: Final = frozenset({"NoSuchHandler", "ServiceDown", "Unreachable", "DeadlineExceeded"})
"""The outcomes of calls for a service without a node."""


def judge_nodes(evidence: Evidence) -> Iterator[Finding]:
    """Yield the findings, and the good results of ``doctor``."""
    yield from _of_doctor(evidence)
    yield from _of_members(evidence)
    yield from _of_services(evidence)
    yield from _of_events(evidence)
    yield from _of_rings(evidence)
    yield from _of_spare_memory(evidence)
    for report in evidence.reports.values():
        yield from _of_loop(report)
        yield from _of_streams(report)
        yield from _of_keys(report)


def _of_doctor(evidence: Evidence) -> Iterator[Finding]:
    reports = evidence.reports
    active = [member.name for member in evidence.members if member.status.active]
    dead = sum(member.status is Status.DEAD for member in evidence.members)
    for missing in doctor_checks.member_findings(evidence.cluster, reports, active=len(active), dead=dead):
        # In a deploy, the member that restarts is missing for a while.
        yield missing if any(map(_has_crashed, evidence.members)) else replace(missing, verdict=WARN)
    yield from doctor_checks.pause_findings(reports)
    own_clock = reports[evidence.me].wall if evidence.me in reports else None
    for name, report in reports.items():
        yield from doctor_checks.loss_findings(name, report.ownership)
        yield from doctor_checks.descriptor_findings(name, report)
        yield from doctor_checks.expiry_findings(name, report)
        yield from doctor_checks.access_findings(name, report.access, is_expected=False)
        yield from doctor_checks.relay_findings(name, report.relays)
        yield from doctor_checks.refusal_findings(name, report)
        if own_clock is not None and report.wall is not None:
            yield doctor_checks.clock_finding(name, (report.wall - own_clock) / 1000)
    storages = {name: report.ownership.storage for name, report in reports.items() if report.ownership.storage}
    services = dict.fromkeys(reports, ()) | {member.name: member.metadata.services for member in evidence.members}
    yield from doctor_checks.storage_findings(storages, services)
    relays = {name: reports[name].relays if name in reports else {} for name in active}
    yield from doctor_checks.sole_relay_findings(relays)


def _has_crashed(member: Member) -> bool:
    """Return whether a member is dead, and no operator has evicted it.

    An eviction sets `LAST_INCARNATION`. It ends the finding, which would otherwise last for the day that a dead member
    stays in the list.
    """
    return member.status is Status.DEAD and member.incarnation < LAST_INCARNATION


def _of_members(evidence: Evidence) -> Iterator[Finding]:
    alive_at = {member.address: member.name for member in evidence.members if member.status is Status.ALIVE}
    dials = evidence.events(Event.DIAL_FAILED)
    unconnected = {row.subject for node, row in dials if node == evidence.me and row.count >= FAILED_DIALS}
    for member in evidence.members:
        name = member.name
        if _has_crashed(member):
            if successor := alive_at.get(member.address):
                yield about_node("dead", WARN, name, f"declared dead; {successor} has taken its address")
            else:
                yield about_node("dead", BAD, name, "declared dead, without having left")
        elif member.status is Status.SUSPECT:
            yield about_node("silent", WARN, name, "suspected, because probes get no answer")
        elif member.status is Status.ALIVE:
            if name in evidence.silent and name in unconnected:
                yield about_node("unconnected", BAD, name, f"probes get answers, but {evidence.me} cannot connect")
            elif name in evidence.silent:
                yield about_node("silent", WARN, name, evidence.silent[name])
            for service in withdrawn_services(member.metadata):
                yield about_node("health", BAD, name, f"the check of {service} fails")


def _of_services(evidence: Evidence) -> Iterator[Finding]:
    """Name the services without a node. One that was retired in good order clears unless it is called."""
    callers = {row.subject: node for node, row in evidence.events(Event.CALL_FAILED) if row.outcome in _WITHOUT_NODE}
    missed = {row.subject for _, row in evidence.events(Event.SERVICE_MISSED)}
    just_left = {row.subject for _, row in evidence.events(Event.LEFT)}
    listed_by = defaultdict[str, "list[Member]"](list)
    for member in evidence.members:
        for service in member.metadata.services:
            listed_by[service].append(member)
    for service in sorted((listed_by.keys() | callers.keys() | missed) - evidence.served - {"", MONITORING}):
        members = listed_by[service]
        if service in callers:
            yield finding("unoffered", BAD, service, f"calls from {callers[service]} fail", view="nodes")
        elif any(member.status.active for member in members):
            yield finding("unoffered", WARN, service, "none of its nodes takes keys", view="nodes")
        elif any(map(_has_crashed, members)):
            yield finding("unoffered", BAD, service, "its nodes are dead", view="nodes")
        elif service in missed:  # their calls may wait, and succeed after a restart
            yield finding("unoffered", WARN, service, "clients call it", view="nodes")
        elif any(member.name in just_left for member in members):
            yield finding("unoffered", WARN, service, "its last node has just left", view="nodes")


def _of_events(evidence: Evidence) -> Iterator[Finding]:
    for name in sorted({row.subject for _, row in evidence.events(Event.RETURNED) if row.count >= FLAPS}):
        yield about_node("flapping", WARN, name, f"suspect or dead at least {FLAPS} times in ten minutes")
    for node, row in evidence.events(Event.TASK_CRASHED):
        yield about_node("tasks", WARN, node, f"the {row.subject} has raised {row.outcome}")


def _of_rings(evidence: Evidence) -> Iterator[Finding]:
    if any(evidence.events(Event.RING_CHANGED)):
        return
    # A node without a condition reports no events either, so its ring may just have changed.
    versions = {name: report.ring_version for name, report in evidence.reports.items() if report.condition}
    for name, version in versions.items():
        if version != versions.get(evidence.me, version):
            yield about_node("rings", WARN, name, f"another ring than that of {evidence.me}")


def _of_spare_memory(evidence: Evidence) -> Iterator[Finding]:
    shares = defaultdict[str, list[float]](list)
    for report in evidence.reports.values():
        for use in report.ownership.memory:
            if use.share:  # a node without states may run other services
                shares[use.name].append(use.share)
    for bound, used in shares.items():
        others = len(used) - 1
        if others and sum(used) / others > REFUSING_MEMORY:
            found = f"the others would need {sum(used) / others:.0%} of their memory ({bound})"
            yield finding("spare", WARN, evidence.cluster, found, view="nodes")


def _of_loop(report: Report) -> Iterator[Finding]:
    if report.blocking_handler:
        yield about_node("blocked", WARN, report.name, f"{report.blocking_handler}, in the last minute")
    if report.lag >= LONG_LAG:
        yield about_node("lag", WARN, report.name, f"timers fire {report.lag:.1f} s late")
    elif report.condition and report.condition.late_seconds >= LASTING_LAG:
        yield about_node("lag", WARN, report.name, f"late for {report.condition.late_seconds:.0f} s of the last minute")


def _of_streams(report: Report) -> Iterator[Finding]:
    if report.condition is None:
        return
    for row in report.condition.full_streams:
        found = f"streams to {row.peer} had to wait in the last minute"
        if row.handler:
            found += f"; {row.handler} has most of the open ones"
        yield about_node("streams", BAD, report.name, found)


def _of_keys(report: Report) -> Iterator[Finding]:
    name = report.name
    keys = report.ownership
    if keys.reminder_delay >= LATE_REMINDER and not report.reminders_paused:
        yield about_node("late", WARN, name, f"one has been due for {keys.reminder_delay:.0f} s")
    for use in keys.memory:
        if use.share >= FULL_MEMORY:
            yield about_node("memory", WARN, name, f"{use.share:.0%} used ({use.name})")
    bound = keys.memory[0].bound if keys.memory else None  # that of the whole node
    if bound and keys.deleted_bytes / bound > MANY_DELETED:
        yield about_node("deleted", WARN, name, f"{keys.deleted_bytes / bound:.0%} of the memory for states")
    if (condition := report.condition) is None:
        return
    if condition.is_hand_off_overdue and keys.keys_left:
        yield about_node("handoff", WARN, name, f"{keys.keys_left:,} keys are left")
    if condition.hand_over_ratio > 1:
        yield about_node(
            "drain", WARN, name, f"a drain needs {condition.hand_over_ratio:.1f} times the time that it has"
        )
