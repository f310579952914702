"""Refuses a deploy that would bring deleted keys back, from the rows of an earlier attempt to turn ``durable`` on.

    a canary with durable=True   saves a row of k, and is taken back
    the other members            delete k in memory, and later forget its tombstone
    the next attempt             finds the row, and no deletion

A canary that only restarts looks the same, but its rows are still covered by tombstones. So while members differ, each
updated node renews a *heartbeat*, a row whose age says when the last such node ran. Members that keep the keys in
memory forget no tombstone for an hour after they have seen one, and a starting node accepts a heartbeat of that age.
"""

import json
import math
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from swimring._internal.key_lines import to_key
from swimring.errors import ConfigError, StorageError
from swimring.identity import Fence
from swimring.ownership.durable.announcement import Announcement, checksum_of
from swimring.ownership.durable.storage_client import StorageClient
from swimring.ownership.leases.context import Context
from swimring.service import OwnedKeys
from swimring.state import StateKey
from swimring.storage import Ended, Existing, Row, Save, Storage
from swimring.storage.builtin import NO_SERVICE, BuiltinStorage
from swimring.storage.mongodb.url import is_mongodb
from swimring.swim import Member, may_hold_states

from .rollout import Rollout

TOMBSTONES_STAY: Final = 3_600.0
"""Seconds after an updated node has gone in the midst of a roll, for which the others forget no tombstone."""
RESTART_WITHIN: Final = 3_000.0
"""The age of a heartbeat that a starting node accepts. The rest of `TOMBSTONES_STAY` is for its start."""
_RESTART_UNWITNESSED: Final = 60.0
"""The same if no member keeps tombstones for the heartbeat: they are then forgotten after a minute."""
_RENEW_INTERVAL: Final = 10.0
_FENCE: Final = Fence(1, "roll")
"""That of every heartbeat, so that any node may write it. Operators select the heartbeats by its owner."""


def _key_of(owned: OwnedKeys[Any]) -> StateKey:
    return NO_SERVICE, f"roll {owned.service} {checksum_of(owned).hex()}".encode()


async def keep_heartbeats(
    context: Context, client: StorageClient, rollout: Rollout, declarations: Callable[[], Iterable[OwnedKeys[Any]]]
) -> None:
    """Renew the heartbeat of each declaration while a member differs, and then delete it, until cancelled."""
    storage = client.storage
    noted: set[OwnedKeys[Any]] = set()
    if not isinstance(client.storage, BuiltinStorage):  # it need not accept rows without a service
        await trio.sleep_forever()
    while True:
        rollout.differing_changed.clear()
        differing = [owned for owned in declarations() if owned in rollout.differing]
        noted.update(differing)
        ended = [owned for owned in declarations() if owned in noted and owned not in differing]
        with suppress(StorageError):  # it is logged, and the next round tries again
            if differing:
                heartbeat = partial(Save, fence=_FENCE, sequence=context.wall_ms(), content=b"", may_insert=True)
                saves = [heartbeat(key=_key_of(owned)) for owned in differing]
                await client.run("purge", 0, partial(storage.save, saves))
            if ended:
                any_age = Ended(deleted_for=-math.inf, unused_for=-math.inf)
                await client.run("purge", 0, partial(storage.purge, list(map(_key_of, ended)), any_age))
            noted = set(differing)
        with trio.move_on_after(_RENEW_INTERVAL if noted else math.inf):
            await rollout.differing_changed.wait()


async def check_earlier_roll(
    storage: Storage, owned: OwnedKeys[Any], others: Iterable[Member], wall_ms: Callable[[], int]
) -> None:
    """Check that a starting node may trust the rows of a durable declaration.

    Raises:
        ConfigError: the ``others`` have kept its keys only in memory for too long since the rows were saved.
        StorageError: the database does not answer.
    """
    members = [member for member in others if member.status.active and may_hold_states(member.metadata, owned.service)]
    theirs = set[bytes]().union(*(Announcement.read(member.metadata).declarations(owned.service) for member in members))
    durable_there = [other for other in owned.states or () if checksum_of(other) in theirs]
    # A declaration that this program lacks may be `owned` with another ``keys=``, and keep the rows up to date.
    is_in_memory_there = members and owned not in durable_there and len(durable_there) == len(theirs)
    if not is_in_memory_there or not isinstance(storage, BuiltinStorage):
        return
    (heartbeat,) = await storage.rows_of([_key_of(owned)])
    if heartbeat is None:
        return
    written = wall_ms() - 1000 * heartbeat.age
    is_witnessed = any(member.generation < written for member in members)  # it has seen the writer of the heartbeat
    is_recent = heartbeat.age < (RESTART_WITHIN if is_witnessed else _RESTART_UNWITNESSED)
    if not is_recent and await _has_abandoned_row(storage, owned, durable_there):
        minutes = heartbeat.age / 60
        found = f"rows of {owned.limits.name} remain from a deploy that was taken back {minutes:.0f} minutes ago"
        remedy = f"Delete them as for a retired service or, to keep them, run: {deletion_of(heartbeat, storage)}"
        raise ConfigError("storage", storage.name, f"{found}, and would bring deleted keys back. {remedy}")


def deletion_of(heartbeat: Row, storage: Storage) -> str:
    """Return the statement that deletes a row of swimring's own, and none of another cluster or deploy."""
    owner = heartbeat.fence.owner
    key = heartbeat.key[1]  # the sequence is a time, which two rows of one node may share
    if is_mongodb(storage.name):
        wanted = {"owner": owner, "sequence": heartbeat.sequence, "key": key.decode("latin-1")}
        return f"db.swimring_states.deleteMany({json.dumps(wanted)})"
    is_postgresql = isinstance(storage, BuiltinStorage) and storage.kind == "postgresql"
    literal = f"decode('{key.hex()}', 'hex')" if is_postgresql else f"x'{key.hex()}'"
    where = f"owner = '{owner}' AND sequence = {heartbeat.sequence} AND key = {literal}"
    return f"DELETE FROM swimring_states WHERE {where}"  # noqa: S608 - no input


async def _has_abandoned_row(
    storage: Storage, owned: OwnedKeys[Any], durable_there: Collection[OwnedKeys[Any]]
) -> bool:
    """Return whether ``owned`` has a row that the members do not keep under another declaration."""
    after = None
    while True:
        page = await storage.scan(owned.service, Existing(), after=after)
        for row in page.rows:
            if owned.has(row.key[1]) and not any(
                other.keys.matches({"key": to_key(row.key[1])}) for other in durable_there
            ):
                return True
        if (after := page.after) is None:
            return False
