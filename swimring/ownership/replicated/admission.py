"""Admission of new keys: a key is refused before its first handler runs, if its copies would not fit into memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from swimring.errors import StateMemoryFull

if TYPE_CHECKING:
    from swimring.ownership.leases.context import Context
    from swimring.state import StateKey


def check_capacity(context: Context, state_key: StateKey, *, replicas: int) -> None:
    """Check that this node and enough others have memory for a new key.

    Raises:
        StateMemoryFull: this node has no capacity for it, or too few replicas have.
    """
    me = context.me
    if not context.store.has_capacity(state_key):
        raise StateMemoryFull(f"{me} has no memory for new keys", key=state_key[1], owner=me)
    candidates = context.replica_candidates(state_key, replicas)
    scarce = [name for name in candidates if _is_scarce(context, name)]
    if len(candidates) - len(scarce) < min(replicas, len(candidates)):  # a small cluster has fewer than it asks for
        text = f"the replicas have no memory for new keys: {', '.join(scarce)}"
        raise StateMemoryFull(text, key=state_key[1], owner=me)


def _is_scarce(context: Context, name: str) -> bool:
    member = context.rings.member(name)
    return member is not None and member.metadata.serving_state.scarce
