"""The laws, and the history of the items of one direction."""

from contextlib import contextmanager
from enum import Enum
from operator import itemgetter

import trio

from .plans import WINDOW

Item = tuple[int, int, bytes]
"""The sender, its count of the item, and the content. The first two are the id."""


class Law(Enum):
    INTERFACE = "both ends are channels of trio.abc"
    DELIVERY = "an item arrives whole and at most once; it does arrive if its send has returned and no side ended early"
    CANCELLED = "a cancelled send raises, and its item does not arrive unless it is large"
    ORDER = "each receiver gets the items of each sender in order"
    OUTCOME = "the caller gets the result or the errors of the far side, or its own cancellation"
    LIFETIME = "the far side runs at most once and ends with the caller's block; nothing hangs or is left over"
    CONTEXT = "each task has the context variables of its own call"
    ISOLATION = "a block that one call leaves open disturbs no other call"
    STATE = "the key of a far side that has begun has counted one call"


class History:
    """The fate of each item of one direction."""

    def __init__(self, traffic):
        self.traffic = traffic
        self.received = [[] for _ in traffic.receivers]
        self._returned = set()
        self._cancelled = set()
        self._overdue = set()

    @contextmanager
    def sending(self, sender, number):
        """Give the block its item and its time limit, and record how it ends."""
        with trio.move_on_after(self.traffic.senders[sender][number].patience) as scope:
            try:
                yield self._item(sender, number)
            except trio.Cancelled:
                self._cancelled.add((sender, number))
                raise
            self._returned.add((sender, number))
            if trio.current_time() >= scope.deadline:
                self._overdue.add((sender, number))

    def breaches(self, *, is_complete):
        """Yield each broken law with its evidence. ``is_complete`` means that the receivers have read to the end."""
        items = [item for received in self.received for item in received]
        arrived = {item[:2] for item in items}
        small = {item[:2] for item in items if len(item[2]) < WINDOW // 4}
        if sorted(items) != [self._item(*one) for one in sorted(arrived)]:
            yield Law.DELIVERY, "an item is damaged or doubled"
        if is_complete and (lost := self._returned - arrived):
            yield Law.DELIVERY, f"{lost} are lost"
        if is_complete and (failed := arrived - self._returned - self._cancelled):
            yield Law.DELIVERY, f"{failed} have arrived, although their sends have failed"
        if cancelled := small & self._cancelled:
            yield Law.CANCELLED, f"{cancelled} have arrived"
        if self._overdue:
            yield Law.CANCELLED, f"the sends of {self._overdue} have returned after their deadlines"
        if any(sorted(received, key=itemgetter(0)) != sorted(received) for received in self.received):
            yield Law.ORDER, "an item has overtaken another"

    def _item(self, sender, number):
        return sender, number, bytes([number]) * self.traffic.senders[sender][number].size
