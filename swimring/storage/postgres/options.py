"""Turns the URL of a PostgreSQL storage into the options with which libpq, the client library, connects.

`ConnectionOptions` parses the URL and adds defaults. If the URL comes from a file, it reads that file again for each
new connection, so that an operator can change the password without a restart. The file cannot move a running node to
another database: of a changed URL only the other options count.

A URL may name several hosts. `split_by_address` makes one set of options for each address, so that the node can try
them one by one, each with its own time limit.
"""

import logging
import os
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias

import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_attempts, conninfo_to_dict, make_conninfo

from swimring._internal.passwords import hide_password
from swimring.errors import ConfigError

Options: TypeAlias = dict[str, Any]

_DEFAULTS: Final = {
    "connect_timeout": "5",
    "fallback_application_name": "swimring",
    # Firewalls forget a quiet connection after minutes, and the system's first probe comes after two hours.
    "keepalives_idle": "30",
    "keepalives_interval": "10",
    "keepalives_count": "3",
}
_VARIABLES: Final = {"connect_timeout": "PGCONNECT_TIMEOUT"}
"""The environment variables of libpq that replace a default."""
_REPLACEMENTS: Final = {
    "ssl": "write sslmode=require in its place, or sslmode=verify-full, or sslmode=disable",
    "sslmode": "write sslmode in small letters",
    **dict.fromkeys(
        ("schema", "currentschema", "search_path"),
        "write options=-csearch_path%3DNAME in its place; behind PgBouncer, remove it and set the user's search_path",
    ),
}
"""Advice for options that only the URLs of other drivers have."""
_HOSTS: Final = ("host", "hostaddr", "port")
_LOCATION: Final = (*_HOSTS, "dbname", "service")
"""The options that say which database is meant."""
_REFUSAL: Final = re.compile(r"password|authentication|does not exist|pg_hba|permission denied|not permitted|invalid")
"""Words in libpq's message which show that the credentials, the rights or the options are wrong."""

_log = logging.getLogger("swimring.storage")


class ConnectionOptions:
    """The options in a connection string. ``read_again`` returns that string anew, if it came from a file."""

    def __init__(self, url: str, read_again: Callable[[], object] | None = None) -> None:
        self.working = _read_options(url)
        """The options that the server has accepted last."""
        self.name: Final = _name_of(self.working)
        if not psycopg.capabilities.has_pipeline():
            raise ConfigError("storage", self.name, "this needs libpq 14 or later: pip install 'psycopg[binary]'")
        self._read_again = read_again
        self._warned = ""
        """The last warning, which is not repeated."""

    def candidates(self) -> list[Options]:
        """Return the options to connect with. The second ones are for a server that refuses the first. This blocks.

        A file and its server never change a password at the same moment, so either one may be right.
        """
        if self._read_again is None:
            return [self.working]
        try:
            location = self._read_again()
            fresh = _read_options(location) if isinstance(location, str) else None
        except ConfigError as error:
            self._warn(f"{error}; the node keeps the credentials that it has")
            return [self.working]
        working_location = _location_of(self.working)
        if fresh is not None and _location_of(fresh) == working_location:
            self._warned = ""
            return [fresh] if fresh == self.working else [fresh, self.working]
        other = location if fresh is None else _name_of(fresh)
        self._warn(f"storage_file names {other}, but the node keeps using {self.name} until it is restarted")
        # The file may have changed the password as well, so its other options are tried at the old place.
        rest = {name: value for name, value in (fresh or self.working).items() if name not in _LOCATION}
        at_old_location = rest | working_location
        if at_old_location == self.working:
            return [self.working]
        return [self.working, at_old_location]

    def _warn(self, text: str) -> None:
        if text != self._warned:
            _log.warning("%s", text, extra={"event": "storage.file_changed"})
        self._warned = text


def split_by_address(options: Options) -> list[Options]:
    """Return the options once for each address of each host, in libpq's order. This blocks while it looks up names.

    Raises:
        psycopg.Error: no name can be resolved.
    """
    options = options | {"target_session_attrs": "any"}  # the node checks that itself, also in each statement
    if "service" in options or "PGSERVICE" in os.environ:
        # psycopg does not read the file of services, and would give all hosts in it one time limit together.
        started = pq.PGconn.connect_start(make_conninfo(**options).encode())
        found = {option.keyword.decode(): option.val.decode() for option in started.info if option.val}
        started.finish()
        options = options | {name: found[name] for name in _HOSTS if name in found}
    try:
        return [dict(attempt) for attempt in conninfo_attempts(options)]
    except UnicodeError:
        raise psycopg.OperationalError("invalid host name") from None


def address_of(options: Options) -> str:
    """Return the server of options that `split_by_address` has returned."""
    return f"{options.get('hostaddr') or options.get('host') or 'localhost'}:{options.get('port') or 5432}"


def is_refusal(reason: str) -> bool:
    """Return whether waiting does not mend this failure to connect. libpq has only a text for it."""
    # The server sends a SQLSTATE such as 28P01, but libpq drops it while connecting: `sqlstate` and `diag` are empty.
    # The names of hosts, users and databases are quoted, and may contain any word.
    return _REFUSAL.search(re.sub(r"""(?<!\w)(["']).*?\1""", "", reason)) is not None


def _location_of(options: Options) -> Options:
    return {name: options[name] for name in _LOCATION if name in options}


def _read_options(url: str) -> Options:
    options = None
    with suppress(psycopg.Error, ValueError):  # its text quotes parts of the URL
        options = conninfo_to_dict(url)
    if options is None or not re.fullmatch(r"[\d,]*", str(options.get("port", ""))):
        allowed = "postgresql://USER:PASSWORD@HOST:PORT/DATABASE with options of libpq; write % in a password as %25"
        raise ConfigError("storage", hide_password(url), _explain_foreign_option(url) or allowed)
    defaults = {name: value for name, value in _DEFAULTS.items() if _VARIABLES.get(name, "") not in os.environ}
    return {**defaults, **options, "client_encoding": "UTF8"}


def _explain_foreign_option(url: str) -> str | None:
    """Return the advice for an option in a URL that only other drivers know; None if there is none."""
    known = {option.keyword.decode() for option in pq.Conninfo.parse(b"")}
    # Only what the error shows anyway is searched, since a password may have ? and &.
    for name, value in re.findall(r"[?&](\w+)=([^&]*)", hide_password(url).rpartition("@")[2]):
        if name not in known and (name, value) != ("ssl", "true"):  # libpq translates this one of JDBC
            return f"{name} is none of the options of libpq: {_REPLACEMENTS.get(name.lower(), 'remove it')}"
    return None


def _name_of(options: Options) -> str:
    """Return a URL for messages, without the password."""

    def read(name: str, variable: str) -> str:
        return options.get(name) or os.environ.get(variable, "")

    user = read("user", "PGUSER")
    port = read("port", "PGPORT")
    before_host = f"{user}@" if user else ""
    behind_host = f":{port}" if port else ""
    return f"postgresql://{before_host}{read('host', 'PGHOST')}{behind_host}/{read('dbname', 'PGDATABASE')}"
