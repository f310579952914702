"""Durable keys in MongoDB, whose shards share the writes of one service. Only `url` works without the driver.

- `storage` and `scans` have the statements, `documents` their layout, and `intents` the writes of records.
- `database` sends commands, and blocks. `connection` runs it in threads.
- `schema` checks and creates a database, `shards` reads and sets its ranges, and `tables` serves ``state copy``.
"""

__all__: list[str] = []
