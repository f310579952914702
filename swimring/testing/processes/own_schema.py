"""Give one test a schema of its own in PostgreSQL, or a database in MongoDB, so that its nodes touch nothing else.

A random name of the cluster would not do: nodes create tables, and build missing indexes on tables that are in use.

The nodes reach the server through the test's proxy for network faults, the relay. Any setting by which a driver would
connect past that proxy is refused or overridden.
"""

import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import quote, unquote

import trio

from swimring._internal.passwords import hide_password
from swimring.errors import ConfigError, MissingExtra
from swimring.storage import check_location
from swimring.storage.location import require_driver
from swimring.storage.mongodb.url import MongoUrl

from .server_urls import ServerUrl


@asynccontextmanager
async def own_schema(url: str) -> AsyncIterator[str]:
    """Create ``swimring_test_<random>``, yield a URL that sees only this schema, and drop it however the block ends.

    Raises:
        ConfigError: ``url`` is not that of one PostgreSQL server over TCP, the schema cannot be created or dropped, or
            connections would use another schema.
        MissingExtra: psycopg is not installed.
    """
    if not url.startswith(("postgresql://", "postgres://")):
        raise ConfigError("storage", hide_password(url), "postgresql://USER@HOST:PORT/DATABASE")
    check_location(url)
    server = ServerUrl(url, setting="storage")
    if "PGHOSTADDR" in os.environ:
        raise ConfigError("PGHOSTADDR", os.environ["PGHOSTADDR"], "unset it: nodes would bypass the relay")
    url = server.at(server.address)  # with its port, which libpq would otherwise take from PGPORT
    schema = f"swimring_test_{secrets.token_hex(8)}"
    is_created = False
    narrowed = _with_search_path(url, schema)

    def create() -> None:
        nonlocal is_created
        _execute(url, f"CREATE SCHEMA {schema}")
        is_created = True
        if (found := _execute(narrowed, "SELECT current_schema()")) != (schema,):
            reason = f"its connections use the schema {found[0]}, not {schema}: does a pooler drop `options`?"
            raise ConfigError("storage", hide_password(url), reason)

    try:
        await trio.to_thread.run_sync(create)
        yield narrowed
    finally:
        if is_created:
            with trio.CancelScope(shield=True):
                drop = f"SET LOCAL lock_timeout = '30s'; DROP SCHEMA {schema} CASCADE"
                await trio.to_thread.run_sync(_execute, url, drop)


@asynccontextmanager
async def own_database(url: str) -> AsyncIterator[str]:
    """Yield the URL of the database ``swimring_test_<random>`` at a MongoDB, and drop it however the block ends.

    Raises:
        ConfigError: ``url`` is not that of one router or primary, or its user may not drop such a database.
        MissingExtra: pymongo is not installed.
        StorageError: the server does not answer.
    """
    given = MongoUrl(url)
    ServerUrl(url, setting="storage")
    require_driver(url)
    from swimring.storage.mongodb.database import create_client, explaining  # noqa: PLC0415 - it imports an extra

    options = {option.partition("=")[0].lower(): option for option in given.options}
    options["directconnection"] = "directConnection=true"  # or the driver finds the members, and bypasses the relay
    if "scram" in options.get("authmechanism", "scram").lower():  # the default is the database of the URL
        options.setdefault("authsource", f"authSource={given.database}")
    server = url.partition("?")[0].rpartition("/")[0]
    own = MongoUrl(f"{server}/swimring_test_{secrets.token_hex(8)}?{'&'.join(options.values())}")

    def drop() -> None:
        with explaining(own.name), create_client(own) as client:
            client.drop_database(own.database)

    await trio.to_thread.run_sync(drop)  # a missing right shows before anything is left behind
    try:
        yield own.text
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(drop)


def _with_search_path(url: str, schema: str) -> str:
    """Append the search path to the ``options`` of ``url``: of two settings, the server takes the later."""
    location, _, query = url.partition("?")
    others = []
    options = os.environ.get("PGOPTIONS", "")
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        if unquote(name) == "options":
            options = unquote(value)
        else:
            others.append(pair)
    options = quote(f"{options} -csearch_path={schema}".lstrip(), safe="")
    return f"{location}?{'&'.join([*others, f'options={options}'])}"


def _execute(url: str, statement: str) -> Any:
    """Run ``statement`` in a transaction and a connection of its own; return its first row, if it has rows."""
    try:
        import psycopg  # noqa: PLC0415 - an extra
    except ImportError as error:
        raise MissingExtra("postgres", "psycopg") from error
    try:
        with psycopg.connect(url, connect_timeout=10, prepare_threshold=None) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchone() if cursor.description else None
    except psycopg.Error as error:
        raise ConfigError("storage", hide_password(url), f"{statement} failed: {str(error).strip()}") from None
