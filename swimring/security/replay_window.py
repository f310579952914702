"""Recognises a datagram that arrives a second time, because an attacker has recorded it and sends it again.

Each sender numbers its datagrams with a counter. They may arrive out of order, so the receiver cannot simply demand a
higher number each time. It keeps the highest one, and one bit for each of the 64 numbers up to that: a *sliding
window*, as in IPsec (RFC 4303, section 3.4.3). Anything older is refused.
"""

from typing import Final

WINDOW: Final = 64
_BITS: Final = (1 << WINDOW) - 1


class ReplayWindow:
    """The highest counter of one sender, and which of the last 64 counters have arrived."""

    __slots__ = ("_highest", "_seen")

    def __init__(self) -> None:
        self._highest = -1
        self._seen = 0
        """Bit n is set if the counter ``_highest - n`` has arrived."""

    def is_new(self, counter: int) -> bool:
        """Whether ``counter`` has not arrived before. A counter below the window counts as arrived."""
        behind = self._highest - counter
        return behind < 0 or (behind < WINDOW and not self._seen >> behind & 1)

    def take(self, counter: int) -> bool:
        """Record ``counter``; return whether it was new."""
        if not self.is_new(counter):
            return False
        ahead = counter - self._highest
        if ahead > 0:
            if ahead < WINDOW:
                self._seen = (self._seen << ahead | 1) & _BITS
            else:
                self._seen = 1
            self._highest = counter
        else:
            self._seen |= 1 << -ahead
        return True


class Windows[Sender]:
    """Replay windows of the senders that sent most recently."""

    def __init__(self, capacity: int) -> None:
        """Keep the windows of at most ``capacity`` senders."""
        self._capacity = capacity
        self._windows: dict[Sender, ReplayWindow] = {}

    def __len__(self) -> int:
        return len(self._windows)

    def is_new(self, sender: Sender, counter: int) -> bool:
        """Whether ``counter`` of ``sender`` has not arrived before."""
        window = self._windows.get(sender)
        return window is None or window.is_new(counter)

    def take(self, sender: Sender, counter: int) -> bool:
        """Record an authentic ``counter`` of ``sender``; return whether it was new."""
        window = self._windows.pop(sender, None) or ReplayWindow()
        self._windows[sender] = window  # moves the sender to the end, as the most recent one
        if len(self._windows) > self._capacity:
            del self._windows[next(iter(self._windows))]
        return window.take(counter)
