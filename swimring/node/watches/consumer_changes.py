"""Finds the deploys that would run a consumer for old records, leave waiting records without one, or repeat its calls.

A `Layout` has the place ``KEYS records NAME`` for each kind of records, and ``KEYS consumer NAME`` for its consumer.
A consumer with ``batch=`` also has ``KEYS batches NAME``, and for a size below 100 ``KEYS batches-of-SIZE NAME``.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from swimring.errors import LocalProtocolError
from swimring.ownership.durable.row_content import read_stored
from swimring.service import KeyedStates
from swimring.state.consumers import DONE, WINDOW
from swimring.storage import RecordStorage

from .layouts import Layout

_PORTIONS: Final = 8
"""Reads of the stored keys that a start makes at most. If a program had some records, its first keys show them."""


def find_consumer_changes(old: Layout, new: Layout) -> Iterator[str]:
    """Yield a sentence, and one with its remedy, for each consumer that ``new`` adds, removes or switches."""
    yield from map(_describe_added, _gained(old, new, if_undeclared=False))
    for name in _gained(new, old, if_undeclared=True):
        yield (
            f"this deploy removes the consumer of the records {name}, or renames them, so those that wait would never "
            "be consumed. Keep that consumer until `swimring state due` shows none of them"
        )
    kinds = ["batches", *(f"batches-of-{size}" for size in range(1, WINDOW))]
    switched = {place for kind in kinds for place in _places(old, kind) ^ _places(new, kind)}
    for _, name in sorted(switched & _places(old, "consumer") & _places(new, "consumer")):
        yield (
            f"this deploy changes batch= of the consumer of the records {name}, so the calls that it has made for an "
            "unfinished record could count twice. Name its calls with repeated_as(record.call_id) in an earlier "
            "deploy, or wait until `swimring state due` shows none of these records, and then allow the change"
        )


async def find_unconsumed(storage: object, states: KeyedStates, earlier: Sequence[Layout]) -> list[str]:
    """Do as `find_consumer_changes` for records that no layout knows, as that of release 0.17 may not.

    Raises:
        StorageError: the database does not answer.
    """
    known = {name for layout in earlier for _, name in _places(layout, "consumer") | _places(layout, "records")}
    new = {owned: set(owned._consumed) - known for owned in states}  # noqa: SLF001 - hidden only from users
    if not any(new.values()) or not isinstance(storage, RecordStorage):
        return []
    after = None
    for _ in range(_PORTIONS):
        lives, after = await storage.read_lives(states.service, after)
        for life in lives:
            if life.value is not None and (owned := states.find(life.key)) is not None:
                if found := new[owned] & _without_cursor(life.value):
                    return [*map(_describe_added, sorted(found))]
        if after is None:
            break
    return []


def _without_cursor(content: bytes) -> set[str]:
    try:
        counters = read_stored(content).mark.last_ids
    except LocalProtocolError:  # each call of that key reports it
        return set()
    return {name for name in counters if DONE + name not in counters}


def _gained(before: Layout, after: Layout, *, if_undeclared: bool) -> list[str]:
    """Return the names that have a consumer only in ``after``. If a pattern of keys has changed, the name decides."""
    records, consumers = _places(before, "records"), _places(before, "consumer")
    gained = []
    for keys, name in sorted(_places(after, "consumer") - consumers):
        has_moved = (keys, name) not in records and any(name == other for _, other in consumers)
        if not has_moved and (if_undeclared or any(name == other for _, other in records)):
            gained.append(name)
    return gained


def _places(layout: Layout, kind: str) -> set[tuple[str, str]]:
    """Return the keys and the name of each place of a kind."""
    parts = (title.rsplit(" ", 2) for title in layout.places)
    return {(part[0], part[2]) for part in parts if part[1:-1] == [kind]}


def _describe_added(name: str) -> str:
    return (
        f"this deploy adds a consumer to the records {name}, which would get all old ones, from each key's first. "
        "Give the consumer records with a new name"
    )
