"""The lease of a key whose copies are in the memory of several nodes."""

from typing import Any, Self

from swimring.ownership.leases.lease import Lease, StateBackend
from swimring.service import StateOptions
from swimring.state import NEVER_WRITTEN, RestToken, StateCopy, StateKey, Version


class ReplicatedLease(Lease):
    """Adds the fields that only `ReplicatedBackend` uses. A second object for each open key would cost more."""

    __slots__ = ("base", "extra_holders", "is_reclaim", "is_resting", "is_write", "last_begun", "replicas")

    def __init__(self, state_key: StateKey, options: StateOptions, backend: StateBackend[Any], **claim: Any) -> None:
        """See `Lease`."""
        super().__init__(state_key, options, backend, **claim)
        self.extra_holders: tuple[str, ...] = () if self.released_by is None else (self.released_by,)
        """Further nodes that the claim asks for a copy, although the rings do not name them."""
        self.is_reclaim = False
        """Whether the key is claimed only to give its copy a new fence, and closed at once."""
        self.replicas = options.replicas
        """The number in its copies. It is above that of the options while former replicas may have older copies."""
        self.base = 0
        """The sequence of the copy that the claim of this fence found."""
        self.last_begun = NEVER_WRITTEN
        """Version of the last checkpoint or deletion that has begun. Replicas may have it."""
        self.is_write = True
        """False if the commit in flight only stores answers of calls. Such a commit does not advance `last_write`."""
        self.is_resting = False
        """Whether the key closes only to save memory, so that its next lease may continue with the same fence."""

    def as_reclaim(self, holder: str) -> Self:
        """Set `is_reclaim`, and ask ``holder`` for its copy."""
        self.is_reclaim = True
        self.ask_also((holder,))
        return self

    def ask_also(self, holders: tuple[str, ...]) -> None:
        """Add to `extra_holders`."""
        self.extra_holders += holders

    def open_in_memory(self, copy: StateCopy | None, last_write: Version) -> None:
        """As `open`, for a key whose copy stays in memory."""
        self.open(copy, last_write)
        self.base = self.sequence
        if copy is not None:
            if self.is_reclaim:  # it is made without the declaration of the key, so only the copy has this number
                self.use_replicas(copy.replicas)
            self.replicas = max(self.options.replicas, copy.replicas)
            self.is_admitted = not copy.is_deleted  # a deleted key needs capacity again, as a new one does

    def open(self, copy: StateCopy | None, last_write: Version) -> None:
        """See `Lease.open`."""
        super().open(copy, last_write)
        self.last_begun = last_write

    def resume(self, copy: StateCopy, token: RestToken) -> None:
        """Go on where the lease stood when its key began to rest."""
        self.fence = copy.fence
        self.open_in_memory(copy, copy.last_write)
        self.base, self.ids, self.answers_at = token.base, token.ids, token.answers_at

    def admit(self) -> None:
        """Set `is_admitted`."""
        self.is_admitted = True

    def begin_commit(self, *, is_write: bool) -> None:
        """Set `is_write`."""
        self.is_write = is_write

    def begin_write(self) -> Version:
        """Note that the last copy is a write, which replicas may get. Return its version."""
        self.last_begun = self.fence, self.sequence
        return self.last_begun

    def next_write(self) -> int:
        """See `Lease.next_write`."""
        super().next_write()
        self.last_begun = self.last_write
        return self.sequence

    def rest(self) -> None:
        """Set `is_resting`."""
        self.is_resting = True
