"""An estimate of the memory that the open keys of a node take, and the choice of the keys that have to free some.

A decoded state takes 1 to 30 times its encoded size, depending on its type. To measure each state would cost more than
its call, so that ratio is sampled for each `own_keys`. The estimate only closes idle keys: it never refuses a call.

Three things share the *bound*, which is the option ``state_memory``:

    copies         the encoded states that this node stores, as their owner or as a replica
    first states   the encoded states of keys that were closed early before they had stored anything
    open keys      what this file estimates, with the pieces of large states and the decoding that their readers share

`OpenMemory.room` is what the copies leave for the other two, and `OpenMemory.capacity` what is left for the open keys.
"""

import gc
import sys
from contextlib import suppress
from enum import Enum
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from swimring.ownership.leases.resting_first_states import RestingFirstStates
from swimring.service import OwnedKeys
from swimring.state import ReplicaStore
from swimring.state.copy_memory import RESCUE_SHARE

OPEN_KEY_BYTES: Final = 3_072
"""The memory of an open key besides its state."""
LEAST_SHARE: Final = 1 / 4
"""The part of ``state_memory`` that open keys may take even if the copies have used it up."""
_MAX_RATIO: Final = 64.0
"""Limits the sampled ratio: a state may refer to a large object that it shares with others."""
_SAMPLE_EVERY: Final = 256
_DECAY: Final = 7 / 8
"""The weight that the earlier samples keep at each new one."""
_MAX_VISITED: Final = 2_048
"""The most objects of one state that `decoded_size` measures."""
_ITEMS_VISITED: Final = 31
"""A container with more items is sampled: about so many of them stand for all."""
_NESTED_ITEMS_VISITED: Final = 4
"""The smaller sample of a container within a sampled one. Otherwise the first of those would use up all visits."""
_SHARED: Final = (type, ModuleType, FunctionType, MethodType, Enum, bool, type(None))
"""The types whose objects belong to no single state, and so are not counted."""


def decoded_size(state: object) -> float:
    """Return about how many bytes an object and its parts take. Some items of a large container stand for all."""
    size = 0.0
    seen: set[int] = set()
    pending = [(state, 1.0, _ITEMS_VISITED)]  # an object, how many it stands for, and how many of its items to visit
    while pending and len(seen) < _MAX_VISITED:
        item, weight, wanted = pending.pop()
        if id(item) in seen or issubclass(type(item), _SHARED):
            continue
        seen.add(id(item))
        with suppress(Exception):  # `__sizeof__` may be code of the application
            size += weight * sys.getsizeof(item)
        parts = gc.get_referents(item)
        sample = parts
        if len(parts) > _ITEMS_VISITED:
            step = len(parts) // wanted | 1  # an odd step meets both the keys and the values of a dict
            sample = parts[::step]
            wanted = _NESTED_ITEMS_VISITED
        pending += [(part, weight * len(parts) / len(sample), wanted) for part in sample]
    return size


class _Share:
    """The open keys of one `own_keys`."""

    def __init__(self, *, is_durable: bool) -> None:
        # A durable key has its state encoded as it was opened, as it was committed, and for comparison. A key in
        # memory has it once besides its copy, which the store counts.
        self._encodings = 3 if is_durable else 1
        self.keys = 0
        self._encoded = 0
        self._pieces = 0
        self.shared = 0
        """The encoded size of the largest state whose decoding readers may share. It counts as one more state."""
        self._ratio = 1.0
        self._changes = 0
        self._sampled_encoded = 0.0
        self._sampled_decoded = 0.0
        self.size = 0

    def sample(self, state: object, encoded: int) -> None:
        """Measure the ratio now and then, and at once for a state that is larger than the earlier samples together."""
        self._changes += 1
        if self._changes % _SAMPLE_EVERY == 0 or encoded > self._sampled_encoded:
            self._sampled_encoded = self._sampled_encoded * _DECAY + encoded
            self._sampled_decoded = self._sampled_decoded * _DECAY + decoded_size(state)
            self._ratio = min(self._sampled_decoded / self._sampled_encoded, _MAX_RATIO)

    def add(self, keys: int, encoded: int, pieces: int = 0) -> int:
        """Count further keys, encoded bytes and bytes of pieces, or fewer; return the growth of `size`."""
        self.keys += keys
        self._encoded += encoded
        self._pieces += pieces
        before = self.size
        states = self._encoded * (self._encodings + self._ratio) + self.shared * (1 + self._ratio)
        self.size = self.keys * OPEN_KEY_BYTES + int(states) + self._pieces
        return self.size - before


class OpenMemory:
    """The memory of the open keys of one node, in memory and durable."""

    def __init__(self, bound: int, store: ReplicaStore, first_states: RestingFirstStates | None = None) -> None:
        """Open keys share ``bound`` with the copies in ``store``, and with ``first_states``."""
        self._bound = bound
        self._store = store
        self._first_states = first_states or RestingFirstStates()
        self._shares: dict[OwnedKeys[Any], _Share] = {}
        self.size = 0

    @property
    def capacity(self) -> float:
        """The bytes that open keys may take at this moment."""
        return max(self.room - self._first_states.size, 0)

    @property
    def exceeds_bound(self) -> bool:
        """Whether the open keys alone take more than the whole bound."""
        return self.size > self._bound

    @property
    def room(self) -> float:
        """The bytes for open keys and first states.

        That is what the copies leave free, but at least `LEAST_SHARE` of the bound. If the copies exceed the bound,
        the excess is taken from that share.
        """
        free = self._bound - self._store.size
        least = self._bound * LEAST_SHARE
        if free >= 0:
            return max(free, least)
        return max(least + free, 0)

    def can_rescue(self, growth: int) -> bool:
        """Return whether copies and open keys together stay within 1.5 times the bound if the copies grow so much.

        To *rescue* is to exceed the bound for states that would else be lost, such as those of a draining node.
        """
        return self._store.size + self.size + growth <= RESCUE_SHARE * self._bound

    @property
    def durable_size(self) -> int:
        """The part of `size` that durable keys take."""
        return sum(share.size for owned, share in self._shares.items() if owned.options.durable)

    def add_key(self, owned: OwnedKeys[Any]) -> None:
        """Count a key that has no state yet."""
        if owned not in self._shares:
            self._shares[owned] = _Share(is_durable=owned.options.durable)
        self.size += self._shares[owned].add(1, 0)

    def resize(self, owned: OwnedKeys[Any], state: object, *, before: int, after: int) -> None:
        """Count a change of the encoded size of a ``state``."""
        share = self._shares[owned]
        if after:
            share.sample(state, after)
        if after > share.shared and owned.form.shares_decoding(after):
            share.shared = after
        self.size += share.add(0, after - before)

    def add_pieces(self, owned: OwnedKeys[Any], growth: int) -> None:
        """Count a change of the memory that the pieces of a large state take."""
        self.size += self._shares[owned].add(0, 0, growth)

    def remove_key(self, owned: OwnedKeys[Any], encoded: int) -> None:
        """Stop counting a key whose state was last counted with this encoded size."""
        share = self._shares[owned]
        if share.keys == 1:
            share.shared = 0
            owned.form.drop_decoding()
        self.size += share.add(-1, -encoded)

    def crowding(self) -> list[OwnedKeys[Any]]:
        """Return the declarations that take more than an equal share of an exceeded capacity, the largest first.

        So a million sessions never close the ten keys of another service.
        """
        capacity = self.capacity
        if self.size <= capacity:
            return []
        sizes = {owned: share.size for owned, share in self._shares.items() if share.keys}
        above = [owned for owned, size in sizes.items() if size > capacity / len(sizes)]
        return sorted(above, key=sizes.__getitem__, reverse=True)
