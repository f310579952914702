"""Explains the state of a MongoDB replica set in words, for error messages and for ``swimring doctor``.

A replica set has one *primary*, which takes the writes, and a commit needs a majority of its members. Without either,
the driver simply waits, and a caller would see only a timeout: `cause_of_silence` names the reason. `read_weakness`
warns in advance of a set-up that would not survive the loss of one server.
"""

from typing import Final

from .database import Database, explain

OWN_DATABASES: Final = {
    "local": "MongoDB never replicates the database local, so an election loses all keys",
    "config": "MongoDB keeps the database config for itself",
}
"""The databases that must not hold keys, each with the reason."""
_SERVERS_NAMED: Final = 3
_MANY_CONFLICTS: Final = 10


def cause_of_silence(database: Database) -> str | None:
    """Return what the driver's heartbeats have found. A statement does not fail with that: it waits for a server."""
    servers = database.client.topology_description.server_descriptions().values()
    causes = [explain(server.error) for server in servers if server.error is not None][:_SERVERS_NAMED]
    members = {host for server in servers for host in server.all_hosts}
    with_data = sum(server.is_readable for server in servers)
    has_primary = any(server.is_writable for server in servers)
    if members and not has_primary:
        causes.insert(0, "there is no primary, whose election needs a majority of the members")
    elif members and causes and with_data <= len(members) // 2:
        causes.insert(0, f"a commit needs a majority, and only {with_data} of {len(members)} members can store it")
    return "; ".join(causes) or None


def has_only_secondaries(database: Database) -> bool:
    """Return whether members answer the driver's heartbeats, and none of them takes writes."""
    servers = database.client.topology_description.server_descriptions().values()
    return any(server.is_readable for server in servers) and not any(server.is_writable for server in servers)


def read_is_locked(database: Database) -> bool:
    """Return whether a lock keeps writes waiting, which get no error for it. This blocks, and needs no right."""
    # A write to a document of an open transaction does not wait in a queue: the server repeats it.
    waits = [{"waitingForLock": True}, {"writeConflicts": {"$gte": _MANY_CONFLICTS}}]
    reply = database.client.admin.command({"currentOp": 1, "$ownOps": True, "$or": waits})
    return bool(reply.get("fsyncLock") or reply["inprog"])


def read_weakness(database: Database) -> str | None:
    """Return why the loss of one server would stop or lose the keys, with the remedy; or None. This blocks."""
    if reason := OWN_DATABASES.get(database.current.database.name):
        return f"{reason}; move the keys to another database with `swimring state copy`"
    hello = database.client.admin.command("hello")
    arbiters = len(hello.get("arbiters", ()))  # members that vote, but store nothing
    with_data = len(hello.get("hosts", ())) + len(hello.get("passives", ()))
    majority = (with_data + arbiters) // 2 + 1
    if arbiters and with_data <= majority:
        return "an arbiter stores nothing, so each commit needs all other members; replace it by a member with data"
    return None
