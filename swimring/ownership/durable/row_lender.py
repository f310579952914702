"""Rows for members with the old program: an updated member answers their claims with the content of the row.

Such a member never reads the storage. If it returns after the keys have left memory, its claims would find no copy:

    n3, old program                n1, updated                         row
    claim, fence 9 --------------> take(9) --------------------------> 1000
                                   stores 1000 as a copy in memory
    goes on from 1000 <----------- answers the claim from that copy

A row that was the only place of its key is first saved as shared. From then on, a later state in memory may replace it:
see `Rollout.outranks`. That save is a write under the fence of the claim, so the row also wins over a state that the
old member began blank while it reached no updated one.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from swimring.errors import LocalProtocolError, StorageError
from swimring.identity import Fence
from swimring.state import CLOSE, NEVER_WRITTEN, delays_expiry
from swimring.storage import Save, Take

from .rollout import is_moved
from .row_content import is_sole, read_content, to_shared

if TYPE_CHECKING:
    from collections.abc import Iterable

    from swimring.ownership.leases.context import Context
    from swimring.ownership.replicated import ReplicatedBackend
    from swimring.service import KeyedStates, OwnedKeys
    from swimring.state import Precedence, StateCopy, StateKey
    from swimring.storage import Row

    from .rollout import Rollout
    from .storage_client import StorageClient

_log = logging.getLogger("swimring.storage")


class RowLender:
    """Brings rows back into memory before the claims of a member that differs are answered."""

    def __init__(
        self,
        context: Context,
        client: StorageClient,
        rollout: Rollout,
        memory: ReplicatedBackend,
        *,
        states: dict[str, KeyedStates],
    ) -> None:
        self._context = context
        self._client = client
        self._rollout = rollout
        self._memory = memory
        self._states = states

    def _find(self, state_key: StateKey) -> OwnedKeys[Any] | None:
        states = self._states.get(state_key[0])
        return None if states is None else states.find(state_key[1])

    async def lend(self, claims: Iterable[tuple[StateKey, int, Precedence | None]], claimer: str) -> set[StateKey]:
        """Store the rows of the claimed keys as copies. Return the keys whose claims cannot be answered yet."""
        wanted = {
            state_key: (Fence(number, claimer), have)
            for state_key, number, have in (claims if self._rollout.differing else ())
            if number != CLOSE
            and self._rollout.differs(claimer, self._find(state_key))
            and self._owns(claimer, state_key)
        }
        # The take would refuse the last save of a key that is still open here.
        later = {state_key for state_key in wanted if state_key in self._context.leases}
        takes = [Take(key=state_key, fence=fence) for state_key, (fence, _) in wanted.items() if state_key not in later]
        if not takes:
            return later
        try:
            rows = await self._client.run("take", len(takes), partial(self._client.storage.take, takes))
            await self._lend_rows([(row, *wanted[row.key]) for row in rows if row is not None])
        except (StorageError, LocalProtocolError) as error:
            _log.debug("no rows for the claims of %s: %s", claimer, error)
            # A key that has not left memory needs no row. For any other, an answer without it would mean "no state".
            later.update(take.key for take in takes if self._held(take.key) is None)
        return later

    def _owns(self, claimer: str, state_key: StateKey) -> bool:
        owner = self._context.rings.owner(*state_key)
        return owner is None or owner.name == claimer  # else the claim is refused, and must not fence the owner off

    def _held(self, state_key: StateKey) -> StateCopy | None:
        held = self._context.store.get(state_key)
        return None if held is None or is_moved(held) else held

    async def _lend_rows(self, found: list[tuple[Row, Fence, Precedence | None]]) -> None:
        shared: list[tuple[Save, StateCopy]] = []
        for row, fence, have in found:
            if row.fence != fence:
                self._context.store.promise(row.key, row.fence)  # the answer makes the claimer go above it
            elif (copy := self._content_of(row)) is not None:
                held = self._held(row.key)
                was_sole = is_sole(row.content)
                is_write = self._rollout.outranks(copy, held, is_sole=was_sole)
                rival = max(NEVER_WRITTEN if held is None else held.last_write, have[0] if have else NEVER_WRITTEN)
                if is_write and rival > copy.last_write:
                    self._rollout.report_blank(row.key, rival[0].owner)
                if was_sole or is_write:
                    shared.append(_share(row, copy, is_write=is_write))
                else:
                    self._store(copy)
        if shared:
            saves = [save for save, _ in shared]
            results = await self._client.run("save", len(saves), partial(self._client.storage.save, saves))
            for (save, copy), is_saved in zip(shared, results, strict=True):
                if is_saved:
                    self._store(copy)
                else:  # another node has taken the row since, so the claim has to be made again
                    self._context.store.promise(save.key, Fence(save.fence.number + 1, ""))

    def _content_of(self, row: Row) -> StateCopy | None:
        """Return the state in a row; None if its key was deleted or has expired, and may begin anew."""
        copy = read_content(row, now=self._context.boot_time())[0]
        owned = self._find(row.key)
        if owned is None or copy.is_deleted:
            return None
        if not delays_expiry(copy.reminders) and row.age >= owned.limits.ignore_after:
            return None
        return replace(copy, replicas=owned.options.replicas)

    def _store(self, copy: StateCopy) -> None:
        """Store the content of a row in memory, unless the copy there has its last write or a later one."""
        store = self._context.store
        held = store.get(copy.state_key)
        if held is None or held.last_write < copy.last_write:
            # The lowest fence that no promise refuses. A higher one could win over changes that another node holds
            # behind the same last write.
            fence = max(copy.last_write[0], store.promised(copy.state_key))
            store.put(replace(copy, fence=fence, written=copy.last_write), share=math.inf)
            self._memory.transfer.touch(copy.state_key, later=True)


def _share(row: Row, copy: StateCopy, *, is_write: bool) -> tuple[Save, StateCopy]:
    """Return the save that marks a row as shared. All members that answer one claim make the same, or find it made."""
    copy = replace(copy, sequence=row.sequence + 1, written=None if is_write else copy.last_write)
    content = to_shared(row.content, copy.last_write)
    save = Save(key=row.key, fence=row.fence, sequence=copy.sequence, content=content, due_in=row.due_in, age=row.age)
    return save, copy
