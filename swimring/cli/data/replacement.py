"""Refuses an import with ``--replace`` that would lose data.

``--service`` sends all keys of a file to one service, which merges exports with distinct keys. But wallets and profiles
both have the user as their key, so with ``--replace`` each profile would take the place of a wallet.

A reminder that has run since the export would run again under the same id. The keys that it has called keep their saved
answers through the import, so they would skip its calls, whose effects the import has taken back. The reminder
of ``keep=`` makes no calls.
"""

from contextlib import closing
lazy import sqlite3  # no other command of a client needs it

from swimring._internal.key_lines import key_to_line
from swimring.admin.inspection.state_file import Header, Lines, StateLine
from swimring.errors import ConfigError
from swimring.net import SystemHost
from swimring.state import kind_of, read_reminders


def check_replacement(target: str | None, first: Header, lines: Lines) -> None:
    """Read a whole file. If ``target`` is given, all its keys are for that service.

    Raises:
        ConfigError: two of its services have a state for the same key, or a reminder is due.
    """
    service = first.service
    now = SystemHost().wall_ms() / 1000
    # The keys of a file need not fit into memory. A database without a name moves to a temporary file as it grows.
    with closing(sqlite3.connect("")) as seen:
        seen.execute("CREATE TABLE keys (key BLOB PRIMARY KEY, service TEXT) WITHOUT ROWID")
        for number, line in lines:
            if isinstance(line, Header):
                service = line.service
            elif isinstance(line, StateLine) and line.state:  # the line of a deleted key replaces nothing
                reminders = read_reminders(line.reminders, now=0.0)
                if any(held.will_run and held.due <= now and not kind_of(held).is_idempotent for held in reminders):
                    found = f"line {number} has a reminder that may have run since, and its calls would be skipped"
                    remedy = "import into an empty storage without --replace, or make it due later if it has not run"
                    raise ConfigError("replace", True, f"{found}; {remedy}")  # noqa: FBT003
                if target is None:
                    continue
                seen.execute("INSERT OR IGNORE INTO keys VALUES (?, ?)", (line.key, service))
                (earlier,) = seen.execute("SELECT service FROM keys WHERE key = ?", (line.key,)).fetchone()
                if earlier != service:
                    found = f"{earlier} and {service} both have the key {key_to_line(line.key)} (line {number})"
                    remedy = "leave out --service, or cut the file at its header lines, and import one part"
                    raise ConfigError("service", target, f"{found}, so one would replace the other; {remedy}")
