"""The findings about reminders, consumers and sent calls, for ``swimring doctor`` and the dashboard.

They come from what is stored, so each lasts as long as its cause, whichever node owns the key. A reader takes two
steps. It asks all nodes for the work in their memory. Then it asks the nodes that `choose_readers` names for the due
rows in the database, since a durable key is in no node's memory while it moves. `StoredWork` joins the answers.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from swimring._internal.key_lines import shell_words, to_key, unquote

from .doctor_checks import BAD, WARN, Finding
from .node_reports import FailingWork, LineRow, Queue, ReminderRow, Report

LONG_WAIT: Final = 60.0
"""Seconds after which a sent call that fails is a fault, and a waiting call or a running consumer is named."""

_ADVICE: Final = {
    "sent": (
        "a call of `own.send` is tried until it succeeds, and later calls to that key wait; a full key cannot send",
        "mend the receiver; {look} has the error, and the call to drop",
    ),
    "reminders": (
        "their work is not done; each runs again after a pause or at its next time, until it succeeds or is dropped",
        "mend the handler; {look} has the error, and the reminder to drop",
    ),
    "queues": (
        "a consumer fails, hangs or is too slow, and the later records of its key wait",
        "mend the handler; then `swimring state restart {words} --retry {name}` tries at once, "
        "with `--anew` also a call that may have taken effect, and `--drop {name} --record {record}` deletes a record",
    ),
    "unconsumed": (
        "a deploy has removed or renamed their consumer; the records stay",
        "deploy the consumer again, or give them up with `swimring state restart {words} --drop {name}`",
    ),
    "parked": (
        "nodes have died while they ran these reminders, or a retry was refused",
        "deploy a fix, and then use `swimring state restart {words} --parked`",
    ),
    "unchecked": (
        "work that fails there may be missing from these findings",
        "look again in a moment; if this stays, check the database and the logs of the service's nodes",
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyFinding(Finding):
    """A finding about one key."""

    service: str
    key: str


def choose_readers(reports: Iterable[Report]) -> dict[str, list[str]]:
    """Return the nodes that are to read rows, each with its services. A node without keys may be about to leave."""
    readers: dict[str, Report] = {}
    for report in reports:
        for service in report.failing_work.durable if report.failing_work else ():
            if service not in readers or not readers[service].owned.get(service):
                readers[service] = report
    services = defaultdict[str, list[str]](list)
    for service, reader in readers.items():
        services[reader.name].append(service)
    return services


class StoredWork:
    """The work that fails or waits in a cluster. Several nodes may report a piece, and it counts once."""

    def __init__(self, reports: Collection[Report], of_rows: Iterable[Report]) -> None:
        """Join the answers of both steps."""
        self._reports = reports
        self._is_paused = any(report.reminders_paused for report in reports)
        self._parts: list[FailingWork] = [each.failing_work for each in (*reports, *of_rows) if each.failing_work]
        reminders = sorted((row for part in self._parts for row in part.reminders), key=_recency)
        self.reminders: Final = list({(row.ns, row.key, row.name, row.id): row for row in reminders}.values())
        lines = [line for part in self._parts for line in part.lines]
        lines += [line for report in reports for line in report.sent_calls.lines]  # those of the owners count
        self.lines: Final = list({line.identity: line for line in lines}.values())
        read = {
            service: is_whole and not part.unlisted_reminders
            for part in self._parts
            for service, is_whole in part.read.items()
        }
        self.unread: Final = sorted({service for part in self._parts for service in part.durable} - read.keys())
        """The services whose rows were not read."""
        self.partly_read: Final = sorted(service for service, is_whole in read.items() if not is_whole)
        """The services with more due rows than a report reads or lists."""

    def findings(self, *, for_operator: bool) -> Iterator[Finding]:
        """Yield the findings. Only those ``for_operator`` quote errors, which may hold users' data."""
        writer = _Writer(for_operator=for_operator)
        yield from self._of_reminders(writer)
        yield from self._of_lines(writer)
        for service in self.unread:
            yield unchecked(service, "its rows in the database were not read")

    def _of_reminders(self, writer: _Writer) -> Iterator[Finding]:
        for report in self._reports:
            part = report.failing_work
            if part is not None and (unlisted := part.unlisted_reminders + part.unlisted_keys):
                found = f"it does not list {unlisted:,} more failing reminders or long queues"
                yield _finding("reminders", WARN, report.name, found)
        for row in sorted(filter(_needs_operator, self.reminders), key=_worst_first):
            found = writer.describe_reminder(row) if row.queue is None else writer.describe_queue(row, row.queue)
            if row.is_parked:
                yield writer.about_key("parked", BAD, row, found)
            elif row.queue is None:
                yield writer.about_key("reminders", WARN, row, found)
            elif not row.queue.has_consumer:
                yield writer.about_key("unconsumed", WARN, row, found)
            elif row.failures or row.error or not self._is_paused:
                yield writer.about_key("queues", WARN, row, found)

    def _of_lines(self, writer: _Writer) -> Iterator[Finding]:
        def is_troubled(line: LineRow) -> bool:
            waits_long = line.age >= LONG_WAIT and not self._is_paused
            return line.failures > 0 or line.is_full or waits_long

        for report in self._reports:
            sent = report.sent_calls
            if (sent.unlisted_lines or sent.unlisted_senders) and any(map(is_troubled, sent.lines)):
                found = f"it does not list {sent.unlisted_lines:,} more receivers of these keys"
                found += f", and {sent.unlisted_senders:,} keys whose calls are younger"
                yield _finding("sent", WARN, report.name, found)
        for line in sorted(filter(is_troubled, self.lines), key=lambda line: -line.age):
            verdict = BAD if line.failures and line.age >= LONG_WAIT else WARN
            yield writer.about_key("sent", verdict, line, writer.describe_line(line))


def _needs_operator(row: ReminderRow) -> bool:
    """Return False for a paused queue, whatever has failed before its pause, unless its records have no consumer."""
    queue = row.queue
    return queue is None or not queue.is_paused or (queue.waiting > 0 and not queue.has_consumer)


def _worst_first(row: ReminderRow) -> tuple[bool, int, int, str, str]:
    waiting = 0 if row.queue is None else row.queue.waiting
    return not (row.failures or row.error), -waiting, -row.failures, row.ns, row.key


def _recency(row: ReminderRow) -> tuple[int, float]:
    """Order the reports of one reminder. Only its owner knows for how long a handler has been running."""
    return row.failures, 0.0 if row.queue is None else row.queue.running_for


def unchecked(subject: str, found: str) -> Finding:
    """Return the finding that a part of the stored work is unknown."""
    return _finding("unchecked", WARN, subject, found)


def _advice(check: str, words: str | None = None, *, name: str = "NAME", record: str = "ID") -> tuple[str, str]:
    """Return the meaning and the remedy. Without the ``words`` that name a key, all findings of a check share them."""
    means, do = _ADVICE[check]
    look = "the view of the key" if words is None else f"`swimring state show {words}`"
    return means, do.format(look=look, words=words or "SERVICE KEY", name=name, record=record)


def _advice_about(check: str, row: ReminderRow | LineRow) -> tuple[str, str]:
    """Return the advice with commands that an operator can paste. In a batch, the operator has to choose the record."""
    words = shell_words(row.ns, to_key(unquote(row.key)))
    if isinstance(row, LineRow) or row.queue is None:
        return _advice(check, words)
    has_one_record = 0 < row.queue.first == row.queue.last
    return _advice(check, words, name=shell_words(row.name), record=str(row.queue.first) if has_one_record else "ID")


def _finding(check: str, verdict: str, subject: str, found: str) -> Finding:
    means, do = _advice(check)
    return Finding(check=check, verdict=verdict, subject=subject, found=found, means=means, do=do)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Writer:
    """Words the findings about keys, for an operator or for any visitor of the dashboard."""

    for_operator: bool

    def about_key(self, check: str, verdict: str, row: ReminderRow | LineRow, found: str) -> Finding:
        means, do = _advice_about(check, row) if self.for_operator else _advice(check)
        subject = f"key {row.key} of {row.ns}"
        return KeyFinding(
            check=check, verdict=verdict, subject=subject, found=found, means=means, do=do, service=row.ns, key=row.key
        )

    def describe_reminder(self, row: ReminderRow) -> str:
        found = f"its reminder {row.name}"
        if row.is_parked:
            found += " is parked, and" if row.failures else " is parked"
        elif not row.failures:
            return f"{found} has failed in its last round, with {self._error(row)}"
        return f"{found} {self._failures(row)}" if row.failures else found

    def describe_queue(self, row: ReminderRow, queue: Queue) -> str:
        waiting = "1 record" if queue.waiting == 1 else f"{queue.waiting:,} records"
        found = f"its queue {row.name} has {waiting}, and the oldest has waited for {queue.age:,.0f} s"
        tried = f"record {queue.first}" if queue.first == queue.last else f"the batch {queue.first} to {queue.last}"
        if row.is_parked:
            found += "; its consumer is parked"
        if queue.running_for >= LONG_WAIT:
            found += f"; its handler has run for {queue.running_for:,.0f} s with {tried}"
        if queue.has_old_answer:
            return f"{found}; {tried} may wait for ever, with {self._error(row)}"
        if row.error and not row.failures:
            return f"{found}; reading its records has failed with {self._error(row)}"
        return f"{found}; {tried} {self._failures(row)}" if row.failures else found

    def describe_line(self, line: LineRow) -> str:
        to = line.receiver
        found = "a damaged call" if to is None else f"its call of {to.ns} {to.cmd} to key {to.key}"
        found += f" has waited for {line.age:,.0f} s"
        if line.failures:
            found += f", and {self._failures(line)}"
        if line.calls > 1:
            found += f"; {line.calls - 1:,} more behind it"
        if line.is_full:
            found += "; the sending key is full"
        return found

    def _failures(self, row: ReminderRow | LineRow) -> str:
        times = "once" if row.failures == 1 else f"{row.failures:,} times"
        return f"has failed {times}, last with {self._error(row)}"

    def _error(self, row: ReminderRow | LineRow) -> str:
        return (row.error if self.for_operator else error_class(row.error)) or "an unknown error"


def error_class(error: str) -> str:
    """Return the class with which a stored error begins; for a `HandlerFailed`, that of the handler."""
    qualified, *_ = re.split(r"[: ]", error.removeprefix("HandlerFailed: "), maxsplit=1)
    return qualified.rpartition(".")[2]
