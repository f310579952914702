"""Cuts a large container into pieces, and keeps those of the last look whose items have not changed.

    last look    [ a b c ][ d e f ][ g h i ]
    this look    [ a b c ][ d X e f ][ g h i ]       the third piece has moved, and only the second is new

The *columns* of a container are its items, and for a map also its keys. A look changes no piece, so one that fails
leaves those of the last look as they were.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain, compress, count, islice, pairwise, repeat
from operator import is_
from typing import Any, Final, NamedTuple, TypeAlias

from swimring.codec.cbor import MAX_DEPTH, decode, encode
from swimring.codec.packing import encode_typed, fingerprint, fingerprint_typed
from swimring.codec.values.drafts import Draft
from swimring.codec.values.validator import Convert, Validator

from .snapshot import Snapshot, take_snapshot

_Columns: TypeAlias = Sequence[Sequence[Any]]

_PIECE_BYTES: Final = 6_000
"""A change costs the conversion of so many bytes. Each piece adds microseconds to a look, and dozens when it is new."""
_SAMPLED_ITEMS: Final = 4
_MEMORY_OF_A_PIECE: Final = 1_500
_MEMORY_OF_A_COPY: Final = 100
"""For each reference in the copies of items: itself, its snapshot, and the object that it leads to."""
_HALF_DEPTH: Final = MAX_DEPTH // 2


def encode_half(wire: object, encode: Callable[[object], bytes]) -> bytes:
    """Encode a value of at most half the allowed depth, so that any piece fits into any placeholder."""
    for _ in range(_HALF_DEPTH):
        wire = [wire]
    return encode(wire)[_HALF_DEPTH:]


def head(length: int, *, is_map: bool) -> bytes:
    """Return the CBOR with which a map or an array begins: its length, with its major type in the first bits."""
    number = encode(length)
    return bytes([number[0] | (0xA0 if is_map else 0x80)]) + number[1:]


class Encoded(NamedTuple):
    """Some items that have passed their checks."""

    cbor: bytes
    """Without a `head`."""
    digest: bytes
    drafted: object
    """The fingerprint and the classes of their `Draft`."""


class Piece:
    """Some items in a row."""

    __slots__ = ("_copies", "columns", "encoded", "length", "snapshot")

    def __init__(self, columns: _Columns, snapshot: Snapshot | None, encoded: Encoded) -> None:
        """Take the items, and what they had when ``snapshot`` was taken."""
        self.columns: Final = columns
        self.length: Final = len(columns[0])
        self.snapshot: Final = snapshot
        self.encoded: Final = encoded
        self._copies: tuple[Any, Snapshot] | None = None

    def is_at(self, columns: _Columns, start: int) -> bool:
        """Return whether ``columns`` have the very same items from ``start`` on."""
        end = start + self.length
        pairs = zip(columns, self.columns, strict=True)
        return end <= len(columns[0]) and all(all(map(is_, column[start:end], held)) for column, held in pairs)

    def load(self, load: Convert) -> Any:
        """Return copies of the items for a constructor. It gets the same ones again, unless it has changed them."""
        if self._copies is not None and self._copies[1].stands():
            return self._copies[0]
        copies = load(decode(head(self.length, is_map=len(self.columns) == 2) + self.encoded.cbor))
        snapshot = take_snapshot([copies])
        self._copies = (copies, snapshot) if snapshot else None
        return copies

    def memory(self) -> int:
        """Return about how many bytes it takes beside its items."""
        references = self.length * (len(self.columns) + 1) + (self.snapshot.references if self.snapshot else 0)
        copied = self._copies[1].references if self._copies else 0
        return _MEMORY_OF_A_PIECE + len(self.encoded.cbor) + 8 * references + _MEMORY_OF_A_COPY * copied


class Cut(NamedTuple):
    """The pieces of one container after a look."""

    pieces: Sequence[Piece] = ()
    changed: int = 0
    """How many of them the look has encoded, unless it was the first."""
    is_opaque: bool = False
    """Whether no piece could get a snapshot, so that later looks try none."""


class _Span(NamedTuple):
    """The place of a piece in its container."""

    start: int
    end: int
    found: Piece | None = None
    """The piece of the last look that has the same items. Their parts may have changed."""


class Cutter:
    """Makes the pieces of one container for one look."""

    def __init__(self, of_piece: Validator, container: Any, last: Cut, *, of_state: Validator) -> None:
        """Take the validator of some items of ``container``, and the pieces that it had."""
        self._of_piece = of_piece
        self._last = last.pieces
        self._encoded = {piece.encoded.drafted: piece.encoded for piece in last.pieces}
        self._encode = encode_typed if of_state.dumps_copy else encode
        self._fingerprint = fingerprint_typed if of_state.dumps_copy else fingerprint
        self._is_opaque = last.is_opaque or of_state.has_delegated_parts  # a serializer of pydantic may read anything
        self._is_map = isinstance(container, dict)
        views = (container.keys(), container.values()) if self._is_map else (container,)
        self._columns: _Columns = [*map(tuple, views)]
        self._length = len(self._columns[0])
        self._size = self._items_per_piece()

    def _items_per_piece(self) -> int:
        if self._last:
            items = sum(piece.length for piece in self._last)
            size = sum(len(piece.encoded.cbor) for piece in self._last)
        else:
            items = _SAMPLED_ITEMS
            size = len(self._encode(self._draft([column[:items] for column in self._columns]).wire))
        return math.ceil(_PIECE_BYTES * items / size)

    def cut(self) -> Cut:
        """Return the pieces of the container. Raises whatever its ``dump`` or a check does, without a proper path."""
        spans: list[_Span] = []
        for span in self._spans():
            # Small neighbours are joined, or each insertion would leave one more piece.
            if spans and span.end - spans[-1].start <= self._size // 2 and not (span.found and spans[-1].found):
                spans[-1] = _Span(spans[-1].start, span.end)
            else:
                spans.append(span)
        pieces = [self._piece(span) for span in spans]
        changed = sum(piece.encoded.drafted not in self._encoded for piece in pieces) if self._last else 0
        return Cut(pieces, changed, is_opaque=not any(piece.snapshot for piece in pieces))

    def _spans(self) -> Iterator[_Span]:
        """Yield the places of the last pieces that are found again, and of new ones for the gaps between them."""
        growth = self._length - sum(piece.length for piece in self._last)
        position = 0
        last_start = 0
        lost: list[int] = []
        for piece in self._last:
            start = self._find(piece, position, guesses=(position + sum(lost), last_start + growth))
            last_start += piece.length
            if start is None:
                lost.append(piece.length)
                continue
            yield from self._fill(position, start, lost)
            position = start + piece.length
            lost = []
            yield _Span(start, position, piece)
        yield from self._fill(position, self._length, lost)

    def _find(self, piece: Piece, position: int, guesses: tuple[int, int]) -> int | None:
        """Return the place of the items of ``piece`` from ``position`` on: one of ``guesses``, or near the first."""
        for start in chain(guesses, self._places_near(guesses[0], piece.columns[0][0], position)):
            if start >= position and piece.is_at(self._columns, start):
                return start
        return None

    def _places_near(self, guess: int, item: object, position: int) -> Iterator[int]:
        """Yield the first place of ``item`` near ``guess``. One item may be in all places, so others are not tried."""
        start = max(position, guess - self._size)
        near = self._columns[0][start : guess + self._size]
        yield from islice(compress(count(start), map(is_, near, repeat(item))), 1)

    def _fill(self, start: int, end: int, lost: list[int]) -> Iterator[_Span]:
        """Cut a gap. It keeps the cuts of the pieces that were ``lost`` there, if it can: their items may be equal."""
        gap = end - start
        if gap == sum(lost):
            cuts = [*accumulate(lost, initial=start)]
        else:
            parts = math.ceil(gap / self._size)
            cuts = [start + gap * number // parts for number in range(parts)] + [end]
        return (_Span(*bounds) for bounds in pairwise(cuts))

    def _piece(self, span: _Span) -> Piece:
        if span.found and span.found.snapshot and span.found.snapshot.stands():
            return span.found
        columns = [column[span.start : span.end] for column in self._columns]
        # The snapshot comes first, since a validator may change an item.
        snapshot = None if self._is_opaque else take_snapshot(columns[-1])
        draft = self._draft(columns)
        if snapshot and not snapshot.stands():  # a thread has changed an item meanwhile, and could change it back
            snapshot = None
        drafted = self._fingerprint(draft.wire), tuple(draft.classes)
        encoded = self._encoded.get(drafted)
        if encoded is None:
            draft.finish()
            cbor = encode_half(draft.wire, self._encode)[len(head(len(columns[0]), is_map=self._is_map)) :]
            encoded = Encoded(cbor, hashlib.sha256(cbor).digest(), drafted)
        return Piece(columns, snapshot, encoded)

    def _draft(self, columns: _Columns) -> Draft:
        return Draft(self._of_piece, dict(zip(*columns, strict=True)) if self._is_map else [*columns[0]])
