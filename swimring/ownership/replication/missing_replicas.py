"""Gives idle keys their further replicas after a deploy has raised ``replicas``. This is re-replication, as in GFS.

Each copy has the number of replicas with which its key was last opened, and rebalancing goes by that number. So a key
that gets no call would keep its former number, and one crash could lose it. Its owner therefore opens and closes it in
the background, and the transfer then brings the copy to all replicas.

A copy is *short* if its number is below the declared one. Short copies are noted as they arrive, so a change of the
ring searches through no keys. Invariant: each short copy that has arrived is in `MissingReplicas._short`.

The further copies must not crowd out new keys. A node cannot see how full the others are, and its own memory grows only
when the others add their replicas. So it goes by its *load*: the bytes that its own keys take on all nodes together.
With keys spread evenly, that is what each node holds in the end. `SPARE_SHARE` leaves a margin for uneven ones.
"""

import logging
import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import trio

from swimring.errors import StateMemoryFull
from swimring.ownership.leases.context import Context
from swimring.ownership.leases.table import LeaseTable
from swimring.ownership.peers.batcher import portions
from swimring.service import KeyedStates, OwnedKeys
from swimring.state import KeyLimits, PackedCopies, StateCopy, StateKey, replicas_in
from swimring.state.copy_memory import SPARE_SHARE
from swimring.wakeup import Wakeup

from .backend import ReplicatedBackend, check_capacity
from .replicated_lease import ReplicatedLease

DELAY: Final = 60.0
"""Seconds between the arrival of short copies and a pass over them. In a deploy, most would move again meanwhile."""
RETRY_AFTER: Final = 600.0
"""Seconds after which a pass is repeated that has lacked memory."""
_AT_ONCE: Final = 256

_log = logging.getLogger("swimring.ownership")


class MissingReplicas:
    """The short copies of one node, and the task that opens the keys which it owns."""

    def __init__(
        self, context: Context, leases: LeaseTable, backend: ReplicatedBackend, states: Mapping[str, KeyedStates]
    ) -> None:
        self._context = context
        self._leases = leases
        self._backend = backend
        self._states = states
        self._short: dict[StateKey, None] = {}
        """The keys of short copies. One that has left in a parcel stays here until the next pass."""
        self._wakeup = Wakeup()
        context.store.observe(self._on_change, sees_parcels=lambda _service: False)
        context.store.on_parcel = self._on_parcel

    def declare(self, states: KeyedStates) -> None:
        """Compare the copies of a service with its new declarations. Only a replaced service has copies already."""
        for state_key, _, replicas in self._context.store.scan(states.service):
            self._note(state_key, replicas)

    def on_ring_change(self) -> None:
        """Plan a pass, since this node may have become the owner of short copies."""
        if self._short:
            self._wakeup.set()

    def _on_change(self, before: StateCopy | None, after: StateCopy | None) -> None:
        if before is not None:
            if after is not None and after.replicas == before.replicas:
                return  # as at nearly every checkpoint
            self._short.pop(before.state_key, None)
        if after is not None and self._may_be_short(after.state_key[0], after.replicas) and not self._is_chosen(after):
            self._note(after.state_key, after.replicas)

    def _is_chosen(self, copy: StateCopy) -> bool:
        """Return whether a lease of this node has chosen the number in ``copy``.

        A block of `Node.own` may ask for fewer replicas than a declaration that matches its key. Otherwise a pass would
        follow each such block, measure all keys, and add copies that the next block has to remove.
        """
        lease = self._leases.get(copy.state_key)
        is_reclaim = isinstance(lease, ReplicatedLease) and lease.is_reclaim
        return lease is not None and lease.fence == copy.fence and not is_reclaim

    def _on_parcel(self, copies: PackedCopies) -> None:
        replicas = replicas_in(copies.entries[0])  # all copies of a parcel have the same number
        if self._may_be_short(copies.service, replicas):
            for key in copies.keys:
                self._note((copies.service, key), replicas)

    def _may_be_short(self, service: str, replicas: int) -> bool:
        """Return whether a copy with that number can be short. If not, the declaration of its key is not looked up."""
        return any(replicas < _promised(owned) for owned in self._states.get(service, ()))

    def _note(self, state_key: StateKey, replicas: int) -> None:
        if self._declaration_above(state_key, replicas) is not None:
            self._short[state_key] = None
            if not self._wakeup.is_set() and self._context.is_owner(state_key):
                self._wakeup.set()

    def _declaration_above(self, state_key: StateKey, replicas: int) -> OwnedKeys[Any] | None:
        """Return the declaration of a key, if that promises more replicas."""
        owned = self._states[state_key[0]].find(state_key[1])
        return owned if owned is not None and replicas < _promised(owned) else None

    # ----------------------------------------------------------------------------------------------------------- a pass

    async def run(self) -> None:
        """Make a pass whenever this node may own short copies, until cancelled."""
        had_room = True
        while True:
            with trio.move_on_after(math.inf if had_room else RETRY_AFTER):
                await self._wakeup.wait()
            await trio.sleep(DELAY)
            self._wakeup.clear()
            had_room = await self._add_replicas()

    async def _add_replicas(self) -> bool:
        """Open the closed keys of this node whose copies are short; return whether there was room for all."""
        load = None
        without_room = Counter[str]()
        for state_keys in portions(list(self._short), lambda _state_key: 0, at_once=_AT_ONCE):
            if load is None and any(map(self._leases.may_open, state_keys)):
                load = await self._measure_load()
            async with trio.open_nursery() as nursery:
                for state_key in state_keys:
                    copy = self._context.store.get(state_key)
                    owned = None if copy is None else self._declaration_above(state_key, copy.replicas)
                    if copy is None or owned is None:
                        self._short.pop(state_key, None)
                    elif load is not None and self._leases.may_open(state_key):
                        if self._reserve(load, copy, owned):
                            nursery.start_soon(self._reopen, state_key, owned)
                        else:
                            without_room[owned.limits.name] += 1
            await self._backend.transfer.wait_offered()  # so its queue stays short
        for name, count in without_room.items():
            text = "%d keys of %s lack some of their replicas, since memory is short: raise its limit, or add a node"
            _log.warning(text, count, name, extra={"event": "key.under_replicated"})
        return not without_room

    async def _measure_load(self) -> Counter[KeyLimits | None]:
        """Return the load of this node under the limits of each declaration, and under None that of all."""
        context = self._context
        load: Counter[KeyLimits | None] = Counter()
        for count, copy in enumerate(context.store, 1):
            keepers = context.keepers(copy)
            if keepers[:1] == (context.me,) and not context.store.may_evict(copy):
                load.update(dict.fromkeys([None, context.store.limits_of(copy.state_key)], copy.cost * len(keepers)))
            if count % _AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
        return load

    def _reserve(self, load: Counter[KeyLimits | None], copy: StateCopy, owned: OwnedKeys[Any]) -> bool:
        """Add the further copies of a key to ``load``; return False instead if they do not fit."""
        context = self._context
        replicas = owned.options.replicas
        added = len(context.keepers(replace(copy, replicas=replicas))) - len(context.keepers(copy))
        growth = added * copy.cost
        if not growth:  # the service has no further node
            return True
        bounds = {None: context.store.memory_uses[0].bound, owned.limits: owned.limits.memory}
        if any(bound is not None and load[limits] + growth > SPARE_SHARE * bound for limits, bound in bounds.items()):
            return False
        try:
            check_capacity(context, copy.state_key, replicas=replicas)  # the keys may not be spread evenly
        except StateMemoryFull:
            return False
        load.update(dict.fromkeys(bounds, growth))
        return True

    async def _reopen(self, state_key: StateKey, owned: OwnedKeys[Any]) -> None:
        if self._leases.may_open(state_key):
            options = replace(owned.options, sync=False)  # the transfer keeps to ``hand_over_bandwidth``
            await self._backend.reclaimer.open_and_close(ReplicatedLease(state_key, options, self._backend))


def _promised(owned: OwnedKeys[Any]) -> int:
    """Return the replicas that an idle key needs. A durable one leaves memory, and a cache may lose its states."""
    return 0 if owned.options.durable or owned.limits.evict else owned.options.replicas
