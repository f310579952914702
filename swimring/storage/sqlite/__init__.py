"""Durable keys in SQLite. `statements` has the SQL, and `storage` runs it on a file."""

__all__: list[str] = []
