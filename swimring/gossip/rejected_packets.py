"""Makes refused gossip visible, in both directions, since it usually means a wrong secret or certificate.

`RejectedPackets` counts what this node has rejected, by reason, and has it logged at intervals. `refused_by_peer` turns
another node's refusal of this one into an error that tells the operator what to change.
"""

import logging
from collections import Counter
from collections.abc import Mapping
from typing import Final

import trio

from swimring.identity import Address
from swimring.instrument import Instruments
from swimring.swim import BytesRefused, Message, Refused

_REMEDIES: Final[Mapping[str, str]] = {
    "key": "it has none of our keys: give this node a key of its cluster, or install ours there (swimring keys add)",
    "unsealed": "it requires sealed gossip: give this node the secret of its cluster (--secret-file)",
    "sealed": "it has no secret: give it ours, or let both accept plain gossip while the cluster migrates (--seal)",
    "tls": "it requires TLS: give this node a certificate of its cluster (--tls-cert, --tls-key and --tls-ca)",
}


class RejectedPackets:
    """Counts rejected packets by port and reason."""

    def __init__(self, instruments: Instruments) -> None:
        self._instruments = instruments
        self._counts: Counter[tuple[str, str]] = Counter()

    @property
    def counts(self) -> dict[str, int]:
        """The number of rejected packets by ``port:reason``."""
        return {f"{port}:{reason}": count for (port, reason), count in sorted(self._counts.items())}

    def refuse(self, port: str, refusal: BytesRefused, source: Address) -> None:
        """Record that bytes from ``source`` were rejected on ``port`` (``datagram`` or ``stream``)."""
        self._counts[port, refusal.reason] += 1
        # Neighbours of other clusters are normal on a machine or network with several clusters.
        level = logging.DEBUG if refusal.reason == "cluster" else logging.WARNING
        self._instruments.refuse_bytes(
            port, refusal.reason, source=source, now=trio.current_time(), detail=str(refusal), level=level
        )


def is_for_the_key(message: Message) -> bool:
    """Return whether ``message`` says that its sender lacks the key of our message."""
    return isinstance(message, Refused) and _word(message.reason) == "key"


def refused_by_peer(reason: str) -> BytesRefused:
    """Return a peer's refusal as an error, with a remedy where there is one."""
    word = _word(reason)
    if word in _REMEDIES:
        return BytesRefused(word, f"the peer refuses us: {_REMEDIES[word]}")
    return BytesRefused("malformed", f"the peer refuses us: {reason}")


def _word(reason: str) -> str:
    """Return the code of a refused message, which the protocol puts before the colon: see `GossipRefused`."""
    return reason.partition(":")[0]
