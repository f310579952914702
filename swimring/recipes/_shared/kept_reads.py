"""Reads that no crash takes back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from swimring import KeyState


async def keep(own: KeyState[Any], *, exists: bool) -> None:
    """Keep the current state, or that there is none, if a write that was given up half way has left it unkept.

    A handler calls it before it returns what it has read.
    """
    if not own.kept:
        await (own.checkpoint() if exists else own.delete())
