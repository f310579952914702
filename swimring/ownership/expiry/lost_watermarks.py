"""Refuses a start at which expired keys would return, because the predicates in ``keys=`` were renamed.

If the program does not show the name that its predicates shared under release 0.15, their watermarks are *lost*: no
declaration is known to be theirs. To apply one would risk live keys, and to ignore it would revive expired ones. That
matters only if a row is older than the watermark, and alive for this program.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any

from swimring.errors import ConfigError
from swimring.ownership.durable.expiry_watermarks import ExpiryWatermarks
from swimring.ownership.rollout.roll_heartbeats import deletion_of
from swimring.service import OwnedKeys
from swimring.storage import Ended, Storage


async def check_lost_watermarks(
    storage: Storage, watermarks: ExpiryWatermarks, durable: Collection[OwnedKeys[Any]], *, now: float
) -> None:
    """Check that no lost watermark may cover a key that is alive for the ``durable`` declarations. It only reads.

    Raises:
        ConfigError: one may.
        StorageError: the database does not answer.
    """
    for states in dict.fromkeys(owned.states for owned in durable):
        for row, time, candidates in watermarks.lost(list(states or ())):
            limits = {owned: watermarks.expire_after(owned, now=now) for owned in candidates if owned in durable}
            limits = {owned: limit for owned, limit in limits.items() if limit > now - time}
            if owned := await _find_living(storage, limits, unused_for=now - time):
                found = f"keys of {owned.limits.name} may have expired under other names in keys=, and would return"
                remedy = (
                    'Set the __qualname__ of each predicate that shared the name OLD to "OLD#NEW" or, '
                    f"if these keys are meant to live, stop all nodes and run: {deletion_of(row, storage)}"
                )
                raise ConfigError("storage", storage.name, f"{found}. {remedy}")


async def _find_living(
    storage: Storage, limits: Mapping[OwnedKeys[Any], float], *, unused_for: float
) -> OwnedKeys[Any] | None:
    """Return a declaration with a row whose age is between ``unused_for`` and the limit of that declaration."""
    if not limits:
        return None
    service = next(iter(limits)).service
    after = None
    while True:
        page = await storage.scan(service, Ended(deleted_for=math.inf, unused_for=unused_for), after=after)
        for owned, limit in limits.items():
            if any(row.exists and row.age < limit and owned.has(row.key[1]) for row in page.rows):
                return owned
        if (after := page.after) is None:
            return None
