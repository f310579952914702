"""Corrects the rows whose ``due`` a release up to 0.7 has cut at 3,000 years.

Such a release takes the cut time for a reservation, and keeps it when the key gets an earlier reminder. No scan finds
that row. Its content still has the true times, so ``due`` is computed from them anew. That moves the row out of the
range that is searched here, and so each row is read once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from swimring.codec import decode, encode
from swimring.storage.sql import FARTHEST, clamp_due

if TYPE_CHECKING:
    from collections.abc import Callable

    from .primary import Primary

_ROWS_AT_ONCE: Final = 16
"""Few, since each comes with its content."""
_CUT: Final = f"now() + {FARTHEST} * interval '1 s'"
_FIND: Final = f"""SELECT due, key, date_part('epoch', used), content FROM swimring_states
    WHERE cluster = :cluster AND service = :service AND {{start}} AND due < {_CUT} + interval '1 day'
    ORDER BY due, key LIMIT {_ROWS_AT_ONCE}"""
_FIRST_PAGE: Final = _FIND.format(start=f"due > {_CUT} - interval '20 years'")
_NEXT_PAGE: Final = _FIND.format(start="(due, key) > (:due, :key)")
# Each save changes `used`, so a row that was saved after the read keeps the time of that save.
_CORRECT: Final = """UPDATE swimring_states SET due = used + :seconds::float8 * interval '1 s'
    WHERE (cluster, service, key) = (SELECT cluster, service, key FROM swimring_states
        WHERE (cluster, service, key) = (:cluster, :service, :key) AND date_part('epoch', used) = :used::float8
        FOR UPDATE SKIP LOCKED)"""


async def correct_page(
    primary: Primary, cluster: str, service: str, after: bytes | None, due_of: Callable[[bytes], float | None]
) -> bytes | None:
    """See `BuiltinStorage.correct_cut_times`."""
    ours = {"cluster": cluster, "service": service}
    if after is None:
        rows = await primary.read(_FIRST_PAGE, ours)
    else:
        last: Any = decode(after)
        rows = await primary.read(_NEXT_PAGE, {**ours, "due": last[0], "key": last[1]})
    for _, key, used, content in rows:
        seconds = due_of(content)
        if seconds is not None:
            await primary.write(_CORRECT, {**ours, "key": key, "used": used, "seconds": clamp_due(seconds)})
    if len(rows) < _ROWS_AT_ONCE:
        return None
    return encode(list(rows[-1][:2]))
