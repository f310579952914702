"""The settings for all nodes: a table that any node may change, and that two nodes merge in any order.

Of two entries of one name the later one wins, by time and then by origin. An entry that was unset stays without a
value, or a node that missed the change would bring the old one back. On the wire the table is a map from names to
``[time, origin, value, end]``.
"""

import hashlib
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, TypeAlias

from swimring._internal.value_class import value_class
from swimring.codec import encode
from swimring.errors import ConfigError, RemoteProtocolError

SettingValue: TypeAlias = str | int | float
MAX_SETTINGS_BYTES: Final = 16 * 1024
"""The size of the table, encoded."""
_MAX_TIME: Final = 2**62


@value_class
class ClusterSetting:
    """One entry of the table."""

    time: int
    """When it was set, in milliseconds since 1970; later than all entries that its origin had."""
    origin: str
    """The node on which it was set."""
    value: SettingValue | None
    """None if it was unset, or has ended."""
    end: int | None = None
    """When it ends, by the wall clock of each node; None for never."""

    @property
    def order(self) -> tuple[int, str, bool, bytes]:
        """Greater for the entry that wins. An entry that has ended wins over itself with a value."""
        return self.time, self.origin, self.value is None, encode(self.to_wire())

    def is_in_force(self, now_ms: int) -> bool:
        """Return whether it has a value that has not ended."""
        return self.value is not None and (self.end is None or now_ms < self.end)

    def to_wire(self) -> list[Any]:
        """Return the form in a table."""
        return [self.time, self.origin, self.value, self.end]


class ClusterSettings:
    """The table of one node, of at most 16 KiB. Beyond that the oldest entries go, first those without a value."""

    def __init__(self) -> None:
        """Start empty."""
        self.entries: Mapping[str, ClusterSetting] = {}
        self.checksum = ""
        """16 hexadecimal digits that are equal for equal tables; empty for an empty table."""

    def in_force(self, now_ms: int) -> dict[str, ClusterSetting]:
        """Return the entries with a value that has not ended, by name."""
        return {name: entry for name, entry in self.entries.items() if entry.is_in_force(now_ms)}

    def set(self, name: str, value: SettingValue | None, *, origin: str, now_ms: int, lasts: float = math.inf) -> None:
        """Set ``name`` for ``lasts`` seconds, or unset it with None.

        Only this call takes the values out of entries that have ended. If every node did so by its own clock, one clock
        that is ahead would end all settings at once.

        Raises:
            ConfigError: the table has no space for it; nothing has changed.
        """
        time = max(now_ms, 1 + max((entry.time for entry in self.entries.values()), default=0))
        end = None if value is None or now_ms + lasts * 1000 >= _MAX_TIME else now_ms + math.ceil(lasts * 1000)
        entries = {
            known: entry if entry.is_in_force(now_ms) else replace(entry, value=None, end=None)
            for known, entry in self.entries.items()
        }
        entries[name] = ClusterSetting(time=time, origin=origin, value=value, end=end)
        needed = sum(
            _size(known, entry) for known, entry in entries.items() if entry.value is not None or known == name
        )
        if needed > MAX_SETTINGS_BYTES:
            allowed = f"all settings together have at most {MAX_SETTINGS_BYTES} bytes: unset others first"
            raise ConfigError(name[:80], f"{needed} bytes with the others", allowed)
        self._store(entries)

    def merge(self, table: object) -> None:
        """Take the entries that win from the wire form of another node's table.

        Raises:
            RemoteProtocolError: it is malformed; nothing has changed.
        """
        entries = dict(self.entries)
        for name, entry in read_settings(table).items():
            if name not in entries or entry.order > entries[name].order:
                entries[name] = entry
        self._store(entries)

    def to_wire(self) -> dict[str, list[Any]]:
        """Return the form that `merge` reads."""
        return {name: entry.to_wire() for name, entry in self.entries.items()}

    def _store(self, entries: dict[str, ClusterSetting]) -> None:
        size = sum(_size(name, entry) for name, entry in entries.items())
        for name in sorted(entries, key=lambda name: (entries[name].value is not None, entries[name].time, name)):
            if size <= MAX_SETTINGS_BYTES:
                break
            size -= _size(name, entries.pop(name))
        self.entries = dict(sorted(entries.items()))
        self.checksum = hashlib.blake2b(encode(self.to_wire()), digest_size=8).hexdigest() if entries else ""


def _size(name: str, entry: ClusterSetting) -> int:
    return len(encode(name)) + len(encode(entry.to_wire()))


def read_settings(table: object) -> dict[str, ClusterSetting]:
    """Read the wire form of a table.

    Raises:
        RemoteProtocolError: it is malformed.
    """
    if not isinstance(table, dict) or len(encode(table)) > 2 * MAX_SETTINGS_BYTES:
        raise RemoteProtocolError("malformed table of settings")
    entries = {}
    for item in table.items():
        match item:
            case str(name), [int(time), str(origin), str() | int() | float() | None as value, int() | None as end, *_]:
                if 0 <= time <= _MAX_TIME and 0 <= (end or 0) <= _MAX_TIME:
                    entries[name] = ClusterSetting(time=time, origin=origin, value=value, end=end)
                    continue
        raise RemoteProtocolError("malformed entry in a table of settings")
    return entries
