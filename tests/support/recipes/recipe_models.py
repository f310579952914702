"""Models of the recipes for `Load.check_linearizable`, beside those that come with `swimring.testing`."""

from __future__ import annotations

from typing import NamedTuple

from swimring.testing import UNKNOWN, Model


def _if_fits(state, result, expected):
    return state if result is UNKNOWN or result == expected else None


class Refused(NamedTuple):
    """The result of a write that has raised `Conflict`."""

    version: int


class VersionsModel(Model):
    """A key of a `KeyValue`: ``entry()``, ``put(value, expect)`` and ``delete(expect)``. No value is put twice."""

    initial = (None, 0, 0)
    """The value, its version or None if no caller has seen that yet, and the greatest version so far."""
    reads = frozenset({"entry"})

    def __init__(self, versions):
        """``versions`` has the version of each value that a caller has seen."""
        self._versions = versions

    def step(self, state, operation, result):
        value, version, greatest = state
        if operation.name == "entry":
            return _if_fits(state, result, value)
        expect = operation.arguments[-1]
        shown = result.version if isinstance(result, Refused) else expect
        if version is None and shown is not None and shown > greatest:  # of a put whose outcome is unknown
            version = greatest = shown
        if expect not in (None, version):
            return _if_fits((value, version, greatest), result, Refused(version))
        if operation.name == "delete":
            return _if_fits((None, 0, greatest), result, value is not None)
        value = operation.arguments[0]
        version = self._versions.get(value)
        if version is not None and version <= greatest:
            return None
        return _if_fits((value, version, version or greatest), result, version)


class SortedSetModel(Model):
    """A sorted set: pairs of a member and its score, in the order in which they reached it."""

    reads = frozenset({"range", "score"})

    def step(self, state, operation, result):
        scores, ranked = dict(state), sorted(state, key=lambda pair: pair[1])
        match operation.name, operation.arguments:
            case "range", ():
                return _if_fits(state, result, ranked)
            case "score", (member,):
                return _if_fits(state, result, scores.get(member))
            case "increment", (member, by):
                score = scores.pop(member, 0) + by
                return _if_fits((*scores.items(), (member, score)), result, score)
            case "remove", (member,):
                count = int(scores.pop(member, None) is not None)
                return _if_fits(tuple(scores.items()), result, count)
            case "remove_range", (start,):
                return _if_fits(tuple(ranked[:start]), result, len(ranked[start:]))
        raise AssertionError(operation)


class LockModel(Model):
    """A lock whose name ends with its limit: ``enter()`` returns a fence, ``leave(fence)`` ends that block.

    ``holders()`` returns the fences of all blocks that run, and may return those whose release is on its way.
    """

    initial = (frozenset(), 0)
    """The fences of the blocks that run, and the last fence."""
    reads = frozenset({"holders"})

    def step(self, state, operation, result):
        (inside, last), limit = state, int(operation.key[-1])
        if result is UNKNOWN:
            return state
        if operation.name == "enter":
            return (inside | {result}, result) if len(inside) < limit and result > last else None
        if operation.name == "leave":
            return inside - {*operation.arguments}, last
        return state if inside <= result and len(result) <= limit else None


class TopicModel(Model):
    """The number of messages of a topic: ``publish(payload)``, and ``subscribe(last)``, which returns all it gets."""

    initial = 0
    reads = frozenset({"subscribe"})

    def __init__(self, logs):
        """``logs`` has the messages that each topic has kept in the end."""
        self._logs = logs

    def step(self, state, operation, result):
        log = self._logs[operation.key]
        if operation.name == "publish":
            return state + 1 if log[state : state + 1] == [*operation.arguments] else None
        if result is UNKNOWN or not result:
            return state
        # A message that was published a moment before the block may arrive, too.
        starts = range(max(0, state - operation.arguments[0]) + 1)
        return state if any(log[start : start + len(result)] == result for start in starts) else None
