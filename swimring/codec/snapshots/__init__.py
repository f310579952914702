"""Dirty checking by snapshots, as in Hibernate: only the changed parts of a large state are converted and encoded.

    own.state.seats[17].status = "held"        one of 5,000 seats has changed, and nothing has recorded which

A *look* encodes a state, to learn whether it has changed. A large container of objects is cut into *pieces*: some
kilobytes of items in a row, each with its CBOR and a *snapshot*. A snapshot *stands* while each reference in those
items leads to the same object as before. A look converts and validates only the pieces whose snapshots do not stand. It
always converts the rest of the state, in which a short placeholder stands for each large container.

Invariant: a look gives the bytes of the whole encoding. A missed change would be a lost write, so each doubt counts as
a change, and each error makes the caller encode the state whole.

    `snapshot.py`   whether some objects have changed
    `pieces.py`     the pieces of one container, from one look to the next
    `look.py`       one look at a whole state. The validators of containers reach it by `../values/placeholders.py`

Case by case:

    an item is inserted or removed       the other pieces are found at their new places
    a rollback has replaced all items    each piece is converted, and keeps its CBOR if its fingerprint is the same
    an item of an unknown type           its piece has no snapshot, and so the same holds at each look
    nearly all pieces change at once     they are dropped, and the state is encoded whole for some changes
    a container of scalars               it has no pieces: to compare its items would take as long as to convert them
"""

__all__: list[str] = []
