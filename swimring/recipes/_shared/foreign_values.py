"""Encodes and decodes the user's values in a recipe whose nodes only pass them on, such as the people of `Presence`.

During a deploy, a value may come from another version of the program, in which its type is different. The reader then
leaves that value out and goes on, and the log says so once.
"""

import logging
from typing import Final

from swimring import RemoteProtocolError, Serializer
from swimring.service.recipe_interface import counted_size

MAX_BYTES: Final = 64 * 1024
"""Bytes of an encoded value."""
_MAX_REPORTED: Final = 1_000

_log = logging.getLogger("swimring.recipes")


class ForeignValues[T]:
    """Encodes values of one type, and decodes those of others.

    Only callers do so. The nodes between them pass the bytes on, so that they need not know each field.
    """

    def __init__(self, kind: type[T], *, what: str, service: str) -> None:
        """Compile ``kind``. Errors and log lines call a value ``what``, such as ``a person``.

        Raises:
            ConfigError: a part of ``kind`` is not supported.
        """
        self._serializer = Serializer(kind)
        self._what = what
        self._service = service
        self._reported: set[str] = set()

    def dump(self, value: T) -> bytes:
        """Return ``value`` as bytes.

        Raises:
            LocalProtocolError: it does not fit the type.
            ValueError: it has more than 64 KiB.
        """
        raw = self._serializer.dump(value)
        if counted_size([raw], limit=MAX_BYTES) > MAX_BYTES:
            raise ValueError(f"{self._what} has at most {MAX_BYTES} bytes, not {len(raw)}")
        return raw

    def check(self, raw: bytes) -> None:
        """Read and write a value for ``swimring state check``; raises as `load` and `dump`, and logs nothing."""
        self.dump(self._serializer.load(raw))

    def load(self, raw: bytes, source: str) -> T:
        """Return a value. If it does not fit the type, the log says so once for each ``source``.

        Raises:
            RemoteProtocolError: it does not fit the type.
        """
        try:
            return self._serializer.load(raw)
        except RemoteProtocolError:
            if source not in self._reported:
                if len(self._reported) >= _MAX_REPORTED:
                    self._reported.clear()
                self._reported.add(source)
                text = "%s in %.100r of %s has another type in this program, and is left out"
                _log.warning(text, self._what, source, self._service, extra={"event": "value.unreadable"})
            raise
