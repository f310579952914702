"""Reads that no crash takes back."""

from typing import Any

from swimring import KeyState


async def commit_read(own: KeyState[Any], *, exists: bool) -> None:
    """Commit the current state, or its absence, if a write that was given up half way has left it uncommitted.

    A handler calls it before it returns what it has read.
    """
    if not own.kept:
        await (own.checkpoint() if exists else own.delete())
