"""Durable keys in PostgreSQL.

- `storage` and `records` have the statements, and `indexes` builds the indexes that an older database lacks.
- `primary` finds the server that can be written, `connection` is one session there, and `options` reads the URL.
- `values` converts parameters and rows.
"""

__all__: list[str] = []
