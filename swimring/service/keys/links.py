"""*Links*: the sampled requests that have appended the records of a queue, so that their traces do not end there.

A request stores its span and its range of ids as one hidden record, under the first of these ids. So a record keeps the
form that release 0.18 reads, and an unsampled request stores nothing. The consumer reads the links of its window, and
deletes each in the write that moves its cursor past the range.

Links are deleted in the order of their ids, and the counter `UNLINKED` has the last of these. So the counters show
whether a queue has any link, and those that a node of 0.18 has left behind the cursor are the next to go.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from swimring.codec import decode, encode_unchecked
from swimring.errors import RemoteProtocolError
from swimring.state import RecordLog, Span, read_place, span_of
from swimring.state.consumers import LINKS, UNLINKED
from swimring.tracing import Trace

_READ_AT_ONCE: Final = 1_000
"""Links. A window has at most a hundred, and the others are behind the cursor."""


class Link(NamedTuple):
    """The span that has appended the records from ``first`` to ``last``."""

    first: int
    last: int
    traceparent: str


def store_link(log: RecordLog, name: str, number: int, traceparent: str, *, previous: Link | None) -> Link:
    """Link the record that was just appended. The ``previous`` link grows if it is of this span, and in no write."""
    link = Link(number, number, traceparent)
    if previous is not None and (previous.last + 1, previous.traceparent) == (number, traceparent):
        is_unwritten = log.written.last_ids.get(LINKS + name) != previous.first == log.last.last_ids.get(LINKS + name)
        if is_unwritten:
            link = previous._replace(last=number)
    log.annotate(LINKS + name, link.first, encode_unchecked([link.last, traceparent]))
    return link


def span_of_links(log: RecordLog, name: str, *, up_to: int) -> Span | None:
    """Return where the links of the records up to an id are stored; None if there can be none."""
    counters = log.committed.last_ids
    deleted = log.written.last_ids.get(UNLINKED + name, 0)
    if counters.get(LINKS + name, 0) <= deleted:
        return None
    return span_of(LINKS + name, after=deleted, before=up_to + 1, limit=_READ_AT_ONCE)


def read_link(place: bytes, stored: bytes) -> Link:
    """Return a stored link. One that an edited export has damaged links no record."""
    _, first = read_place(place)
    assert isinstance(first, int)
    try:
        fields = decode(stored)
    except RemoteProtocolError:
        fields = None
    match fields:
        case [int(last), str(traceparent), *_] if Trace.read(traceparent) is not None:
            return Link(first, last, traceparent)
    return Link(first, 0, "")


def delete_links(log: RecordLog, name: str, links: Sequence[Link], *, done: int) -> None:
    """Delete those of the first ``links`` of a queue that still exist, and whose records are all done."""
    deleted = before = log.last.last_ids.get(UNLINKED + name, 0)
    for link in links:
        if link.last > done:
            break
        if link.first > deleted:
            log.annotate(LINKS + name, link.first, None)
            deleted = link.first
    if deleted > before:
        log.count_to(UNLINKED + name, deleted)
