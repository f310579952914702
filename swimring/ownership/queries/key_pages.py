"""The pages of a listing of keys: first those in the memory of the members, then those in the storage.

Keys move from memory into the storage and never back, so this order misses none. A key that moves meanwhile is on two
pages. The first one has the flag ``may_repeat``, and the caller then leaves out the repetition.

The caller sends the cursor of the last page as ``after``, and the cursor also shows which part is being listed:

    a position on the ring, and a key     in memory, after that key
    `_IN_STORAGE`                         at the first row of the storage
    `_IN_STORAGE`, a byte, and a key      in the storage, after that key
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from swimring.errors import StateUnavailable
from swimring.ownership.durable.announcement import Announcement
from swimring.ownership.leases.context import Context
from swimring.ownership.peers.client import ask_any
from swimring.ownership.peers.messages import fields_of
from swimring.service import Request, builtin_api

from .key_listing import KeyListing

_IN_STORAGE: Final = b"\xff" * 7
"""The cursor before the first row. The further byte before a key tells the empty key from this beginning."""


class RowListing(Protocol):
    """What a listing needs of `swimring.ownership.durable_keys`."""

    def has_service(self, service: str) -> bool:
        """Return whether this node declares durable keys of ``service``."""

    async def list_keys(
        self, service: str, *, after: bytes | None, prefix: bytes, may_lag: bool, with_starts: bool
    ) -> tuple[list[bytes], bytes | None, str | None]:
        """Return the next keys with a row; the last key that they cover, or None at the end; and any warning."""

    async def without_rows(self, service: str, keys: list[bytes]) -> tuple[list[bytes], bool]:
        """Return the keys in memory that `list_keys` need not name, and whether it may name some of them later."""


class KeyPages:
    """Answers the callers of `TypedCaller.keys`."""

    def __init__(self, context: Context, in_memory: KeyListing, durable: Callable[[], RowListing | None]) -> None:
        self._context = context
        self._in_memory = in_memory
        self._durable = durable

    async def collect_keys(
        self,
        request: Request,
        service: str,
        after: bytes,
        prefix: bytes,
        *,
        may_lag: bool = False,
        with_starts: bool = False,
    ) -> builtin_api.KeyPage:
        """Return the next keys behind a sort key, and the sort key where they end; null at the end.

        With ``may_lag``, which ``swimring state`` sets, a standby database may answer while the primary fails.
        ``with_starts`` is for an export, and adds the deleted keys that have requested a workflow run.
        """
        durable = self._durable()
        in_memory = partial(self._in_memory.collect, service, after=after, prefix=prefix, with_starts=with_starts)
        if durable is None or not durable.has_service(service):
            # This node cannot read rows of the service. If other members can, one of them answers.
            if members := self._with_storage(service):
                pass_on = partial(
                    self._context.peers.pass_on, command=builtin_api.collect_keys, fields=fields_of(request)
                )
                return await ask_any(members, pass_on)
            if after.startswith(_IN_STORAGE):
                raise StateUnavailable(f"no member has the storage of {service}", owner=self._context.me)
            return builtin_api.KeyPage(*await in_memory())
        if not after.startswith(_IN_STORAGE):
            keys, end = await in_memory()
            keys, may_repeat = await durable.without_rows(service, keys)
            return builtin_api.KeyPage(keys, _IN_STORAGE if end is None else end, may_repeat=may_repeat)
        last = None if after == _IN_STORAGE else after[len(_IN_STORAGE) + 1 :]
        keys, last, warning = await durable.list_keys(
            service, after=last, prefix=prefix, may_lag=may_lag, with_starts=with_starts
        )
        return builtin_api.KeyPage(keys, None if last is None else _IN_STORAGE + b"\xff" + last, warning=warning)

    def _with_storage(self, service: str) -> list[str]:
        """Return the other members that have durable keys of ``service``."""
        members = self._context.rings.snapshot.members
        others = (name for name in self._context.peers.offering(service) if name != self._context.me)
        return [name for name in others if Announcement.read(members[name].metadata).has_service(service)]
