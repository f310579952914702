"""One look at a state: it drafts the state with placeholders, and later puts the CBOR of the pieces in their places."""

import hashlib
import os
from collections.abc import Callable
from typing import Any, Final

from swimring.codec.cbor import encode
from swimring.codec.values.drafts import Draft
from swimring.codec.values.placeholders import Placeholder
from swimring.codec.values.validator import Validator

from .pieces import Cut, Cutter, encode_half, head

type Pieces = dict[tuple[Validator, int], Cut]
"""The pieces of each large container of a state, by its annotation and its number among the containers of that.

The number only says where to search. So a container that replaces another one keeps the pieces of the same items.
"""

# A placeholder is a secret and a digest. No value of a program can have that secret.
_SECRET: Final = os.urandom(16)
_DIGEST_BYTES: Final = 32
_MARK: Final = encode(_SECRET + bytes(_DIGEST_BYTES))[:-_DIGEST_BYTES]
_MOST_CHANGED: Final = 0.75
"""If a greater share of the pieces changes at once, their snapshots cost more than they save."""


class Look:
    """The draft of a state whose large containers are written in pieces."""

    def __init__(self, validator: Validator, state: object, last: Pieces) -> None:
        """Convert and check the pieces that have changed since ``last``. Any error may lack its proper path."""
        self._validator = validator
        self._last = last
        self._numbers: dict[Validator, int] = {}
        self._containers: dict[bytes, list[bytes]] = {}
        """The parts of the CBOR of each container, by the digest in its placeholder."""
        self._pieces: Pieces = {}
        self.draft: Final = Draft(validator, state, self._write_large)

    def _write_large(self, of_piece: Validator, container: Any) -> Placeholder:
        number = self._numbers[of_piece] = self._numbers.get(of_piece, 0) + 1
        last = self._last.get((of_piece, number), Cut())
        cut = self._pieces[of_piece, number] = Cutter(of_piece, container, last, of_state=self._validator).cut()
        pieces = cut.pieces
        first = head(sum(piece.length for piece in pieces), is_map=isinstance(container, dict))
        digest = hashlib.sha256(b"".join([first, *(piece.encoded.digest for piece in pieces)])).digest()
        self._containers[digest] = [first, *(piece.encoded.cbor for piece in pieces)]
        placeholder = Placeholder(_SECRET + digest)
        placeholder.load_pieces = lambda load: [piece.load(load) for piece in pieces]
        return placeholder

    def kept_pieces(self) -> Pieces | None:
        """Return the pieces for the next look; None if that should encode the state whole."""
        cuts = self._pieces.values()
        changed = sum(cut.changed for cut in cuts)
        return self._pieces if changed < _MOST_CHANGED * sum(len(cut.pieces) for cut in cuts) else None

    def encode(self, wire: object, encode: Callable[[object], bytes]) -> bytes:
        """Return the CBOR of the finished ``wire`` value, with the items in place of each placeholder."""
        first, *rest = encode_half(wire, encode).split(_MARK)
        parts = [first]
        for part in rest:
            parts += self._containers[part[:_DIGEST_BYTES]]
            parts.append(part[_DIGEST_BYTES:])
        return b"".join(parts)
