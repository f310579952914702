"""The feeds that the owner of a partition sends to hubs. Their filters can change while they are open.

A filter such as ``sport/+`` concerns all 256 partitions, and to open 256 streams again for each costs too much. So a
call beside the stream changes its filters. The answer and the items of the stream may overtake each other, so the
answer says where in the stream the change lies: behind which item, and at which place of the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from swimring.recipes._shared.topic_filters import FilterTree
from swimring.recipes._shared.topic_log import FeedItem, Line, last_number

if TYPE_CHECKING:
    from swimring.recipes._shared.topic_log import TopicLog

Changed: TypeAlias = tuple[int, Line]
"""How many items a feed has had with its former filters, and the place of the log behind which the new ones hold."""

_REPORT_AFTER: Final = 50
"""Messages after which a partition tells a hub how far it is, although none was for the hub."""


class ServedFeed:
    """Selects the items of one stream from the states of a log."""

    def __init__(self, filters: list[str], seen: Line | None) -> None:
        """Begin behind ``seen``; if that is None, at the end of the log."""
        self._wanted = tree_of(filters)
        self._seen = seen
        self._reported = -_REPORT_AFTER
        self._count = 0

    def advance(self, log: TopicLog) -> list[FeedItem]:
        """Return the items up to the end of ``log``. They are selected at once, so that no change lies among them."""
        is_whole, messages = (True, []) if self._seen is None else log.after(self._seen)
        items = [] if is_whole else [FeedItem((), is_gap=True)]
        items += [
            FeedItem(((message.epoch, message.number),), message.topic, message.payload, call_id=message.call_id)
            for message in messages
            if self._wanted.find(message.topic)
        ]
        self._seen = log.line
        if last_number(log.line) >= self._reported + _REPORT_AFTER:
            self._reported = last_number(log.line)
            items.append(FeedItem(log.line))
        self._count += len(items)
        return items

    def change(self, filters: list[str]) -> Changed | None:
        """Select all further items by ``filters``. Return None, and change nothing, if the stream has not begun."""
        if self._seen is None or not self._count:
            return None
        self._wanted = tree_of(filters)
        return self._count, self._seen


def tree_of(filters: list[str]) -> FilterTree[str]:
    """Return a tree in which each of ``filters`` finds itself."""
    tree = FilterTree[str]()
    for filter_ in filters:
        tree.add(filter_, filter_)
    return tree
