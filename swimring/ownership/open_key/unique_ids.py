"""Ids for the reminders and calls of an open key. The fence makes them unique, so they need no random numbers."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .kept_state import KeptState


def new_id(kept: KeptState) -> bytes:
    """Return 16 bytes that no other call of this function returns, for any key on any node."""
    lease = kept.lease
    lease.ids += 1
    fence = lease.fence
    text = f"{kept.owned.service} {kept.key!a} {fence.number} {fence.owner} {lease.ids}"  # keys can share a fence
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=16).digest()
