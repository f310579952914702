"""The view checksums and timer lags that members send in pings and acks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring.swim import Ack, Divergence, Ping, Status

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.swim import Envelope, Profile

    from .observed_membership import ObservedMembership


class ViewChecksums:
    """Compares the views of other members with ours by checksum, and stores the timer lag of each member."""

    def __init__(
        self, observed: ObservedMembership, profile: Profile, *, request_exchange: Callable[[str], None]
    ) -> None:
        """Call ``request_exchange`` with the name of a member whose view differs although there are no updates."""
        self._observed = observed
        self._membership = observed.membership
        self._divergence = Divergence(profile)
        self._request_exchange = request_exchange
        self._lags: dict[str, float] = {}

    def lag(self, name: str) -> float | None:
        """Return the timer lag of ``name`` in seconds as last received; None if it has sent none."""
        return self._membership.health.lag if name == self._membership.me.name else self._lags.get(name)

    def forget(self, name: str) -> None:
        """Drop the lag of ``name``."""
        self._lags.pop(name, None)

    def compare(self, envelope: Envelope) -> None:
        """Compare with the view in a received ping or ack, after its rumours have been applied."""
        message = envelope.message
        sender = self._membership.get(envelope.source.name)
        if not isinstance(message, Ping | Ack) or message.checksum is None or sender is None:
            return
        if isinstance(message, Ack):
            self._lags[sender.name] = message.lag
        spreading = bool(envelope.rumours or self._membership.rumours)
        if sender.status is not Status.ALIVE or (spreading and self._membership.suspicions):
            return  # members end suspicions at different times, and the rumours about that are in flight
        if self._divergence.needs_exchange(
            mine=self._membership.checksum,
            theirs=message.checksum,
            unchanged_since=self._observed.unchanged_since,
            spreading=spreading,
            now=trio.current_time(),
        ):
            self._request_exchange(sender.name)
