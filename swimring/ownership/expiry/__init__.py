"""Expiry: the end of keys that were not used for their ``forget_after``, and of the tombstones of deletions.

`KeyExpiry` drops unused copies in memory, and `TombstoneCollector` the tombstones. `clean_up.py` deletes the
rows and records that have ended. `ForgottenFences` keeps the next fence of such a key above its last one.
`lost_watermarks.py` refuses a start at which expired keys would return.
"""

__all__: list[str] = []
