"""The owner's end of a *feed*: the stream of messages from one partition of `Topics` to one subscribing node.

The feed sends the messages that match the filters of the node's subscribers, which come and go.

A filter such as ``sport/+`` concerns all 256 partitions, and reopening 256 streams for each new filter would cost too
much. So a separate call changes the filters of an open stream. Its answer and the items of the stream may overtake each
other. The answer therefore says where the change lies: after how many items, and at which position of the log.
"""

from typing import Final, TypeAlias

from swimring.recipes._shared.topic_filters import FilterTree
from swimring.recipes._shared.topic_log import FeedItem, Line, TopicLog, last_number

Changed: TypeAlias = tuple[int, Line]
"""How many items a feed has had with its former filters, and the position in the log from which the new ones hold."""

_REPORT_AFTER: Final = 50
"""Messages after which a feed sends its position, so that the receiver keeps up even if none of them matched."""


class ServedFeed:
    """Selects the items of one stream from the states of a log."""

    def __init__(self, filters: list[str], seen: Line | None) -> None:
        """Begin behind ``seen``; if that is None, at the end of the log."""
        self._wanted = tree_of(filters)
        self._seen = seen
        # So low that the first `advance` sends a position, which tells the receiver that the stream has caught up.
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
