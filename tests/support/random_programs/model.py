"""The sequential model of one key, written from the manual. It imports nothing of swimring.

A history is a list of *parts*. A part is a read, or what a handler did while no other could run and up to its next
write. It takes effect wholly or not at all. A history is right if the parts without an excuse, and any of the others,
have an order that respects real time, and in which each part finds in the model what it found in the cluster.
This is the search for a linearization by Wing and Gong.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

from .allowances import ALL, Allowance

READS = frozenset({"sees", "page", "listed", "no reminders"})
_MOST_PLACES = 200_000


@dataclass(eq=False)
class Part:
    """Times are virtual seconds. *Ticks* number the events of a simulation, many of which have the same time."""

    attempt: str
    steps: list[tuple] = field(default_factory=list)
    begin: float = 0
    """When its call began."""
    time: float = 0
    end: float = math.inf
    """When it was acknowledged."""
    tick: int = 0
    """Parts with a tick take effect in the order in which they ran."""
    attempt_tick: float = math.inf
    """When its handler began. Infinite for a read, which is no use of the key."""
    excuse: Allowance | None = None
    """Why it need not take effect."""
    is_forbidden: bool = False
    """Whether it must not take effect."""
    before: Part | None = None
    """The earlier part of its attempt."""
    call: str = ""
    """Of the parts with the same call, at most one takes effect."""
    is_transaction: bool = False
    reminder: tuple | None = None
    """For a reminder that has begun: its name and id, and its data."""
    is_final: bool = False
    """Whether it ran after all faults and other calls, so that nothing else can take effect behind it."""

    def require(self, acknowledged=math.inf):
        self.excuse = None
        self.end = min(self.end, acknowledged)
        if self.before:
            self.before.require(acknowledged)

    def does(self, *names):
        return any(step[0] in names for step in self.steps)

    @property
    def is_read(self):
        return all(step[0] in READS for step in self.steps)


@dataclass(unsafe_hash=True)
class Key:
    """The model. Only `_apply` assigns to the fields, and those of its own copy."""

    items: tuple = ()
    records: frozenset = frozenset()
    last_id: int = 0
    reminders: frozenset = frozenset()
    deleter: str = ""
    """The attempt that has deleted the key, while it is deleted. Only that one still sees its items and records."""
    since_deletion: frozenset = frozenset()
    """The kinds of steps since the deletion. A forgotten reminder and a change together bring the key back."""
    may_be_listed: bool = False
    used: float = 0


def _with(pairs, name, value=None):
    """Return a frozen map with another value for ``name``, or without it."""
    return frozenset({pair for pair in pairs if pair[0] != name} | ({(name, value)} if value else set()))


def _finds(key, step):
    """Return whether the model agrees with what a step has observed."""
    match step:
        case "sees", items:
            return items == key.items
        case "page", records, uncertain:
            return all(id_ in uncertain for id_, _ in key.records ^ frozenset(records))
        case "listed", is_listed:
            return key.may_be_listed if is_listed else not key.items
        case ("no reminders",):
            return not key.reminders
        case "append", number, _:
            return number == key.last_id + 1
        case "begins", reminder:
            return reminder in key.reminders
        case "start", _, has_run:
            return has_run
    return True


def _apply(key, part):
    """Return the key after a part; None if the part cannot have found this key."""
    key = replace(key)
    for step in part.steps:
        if not _finds(key, step):
            return None
        match step:
            case "add", item:
                key.items += (item,)
            case "append" | "put", id_, item:
                key.records = _with(key.records, id_, item)
                key.last_id = max(key.last_id, id_ if isinstance(id_, int) else 0)
            case "erase", id_:
                key.records = _with(key.records, id_)
            case ("delete",):
                key = Key(key.items, deleter=part.attempt, used=key.used)
            case "remind", slot, data:
                key.reminders = _with(key.reminders, slot, data)
                key.deleter = ""
            case "forget", slot:
                key.reminders = _with(key.reminders, slot)
            case ("checkpoint",):
                key.deleter = ""
            case ("returns",):
                key.reminders -= {part.reminder}
        key.since_deletion = key.since_deletion | {step[0]} if key.deleter else frozenset()
        if "forget" in key.since_deletion and key.since_deletion & {"add", "append", "put"}:  # nothing is left to erase
            key.deleter = ""
    key.may_be_listed |= not part.is_read
    if part.attempt_tick < math.inf and part.end < math.inf:
        key.used = max(key.used, part.time)
    return key


class Model:
    def __init__(self, *, forget_after=None, allowed=ALL):
        self.forget_after = forget_after if forget_after and Allowance.EXPIRY in allowed else math.inf
        self.allowed = allowed

    def outcomes(self, key, part):
        """Yield each key that may follow if a part takes effect, or None."""
        if key.deleter:
            after = _apply(Key(used=key.used), part)
            yield key if after and part.is_read else after
            if key.deleter == part.attempt and Allowance.USES_OWN_DELETED_STATE in self.allowed:
                yield _apply(key, part)
                yield _apply(replace(key, records=frozenset(), last_id=0), part)  # they end with each write of it
        else:
            yield _apply(key, part)
            if not key.reminders and part.time - key.used >= self.forget_after - 0.01:
                yield _apply(Key(), part)

    def judge(self, parts):
        """Return None if a history is right; otherwise the kind of its anomaly, and a text."""
        required = [one for one in parts if one.excuse not in self.allowed]
        if forbidden := [one.attempt for one in required if one.is_forbidden]:
            return "partly stored", f"{forbidden} had to be undone"
        calls = [one.call for one in required if one.call]
        if twice := sorted({one for one in calls if calls.count(one) > 1}):
            return "counts twice", str(twice)
        earlier = {one.before for one in parts}
        useless = {
            one for one in parts if one.is_forbidden or one.call in calls or (one.is_read and one not in earlier)
        }
        return self._search([one for one in parts if one in required or one not in useless], required)

    def _search(self, parts, required):
        stack = [(frozenset(), Key())]
        visited = set()
        nearest = (math.inf, 0), ""
        while stack:
            done, key = place = stack.pop()
            if place in visited:
                continue
            visited.add(place)
            if len(visited) > _MOST_PLACES:
                return "undecided", f"{len(parts)} parts have too many orders"
            left = [one for one in required if one not in done]
            if not left:
                return None
            if (distance := (len(left), -len(done))) < nearest[0]:
                nearest = distance, f"{left[0].attempt} {left[0].steps} does not follow from {key}"
            for part in reversed(_candidates(parts, done, left)):
                stack += [(done | {part}, after) for after in self.outcomes(key, part) if after]
        return "no order", nearest[1]


def _candidates(parts, done, left):
    """Return the parts that may take effect next, if those in ``left`` still have to."""
    deadline = min(one.end for one in left)
    last_tick = max((one.tick for one in done), default=0)
    next_tick = min((one.tick for one in left if one.tick), default=math.inf)
    calls = {one.call for one in done if one.call}
    may_be_final = all(one.is_final for one in left)
    must_be_final = any(one.is_final for one in done)
    return [
        one
        for one in parts
        if one not in done
        and one.begin <= deadline
        and (not one.tick or last_tick < one.tick <= next_tick)
        and (one.before is None or one.before in done)
        and one.call not in calls
        and must_be_final <= one.is_final <= may_be_final
    ]
