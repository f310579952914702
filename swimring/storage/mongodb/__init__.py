"""Durable keys in MongoDB, whose shards share the writes of one service. Only `url` works without the driver.

- `storage` and `scans` have the statements, `documents` their layout, and `intents` the writes of records.
- `database` sends commands, and blocks. `connection` runs it in threads.
- `schema` checks and creates a database, `shards` reads and sets its ranges, and `tables` serves ``state copy``.

A *shard* is one replica set of a sharded database, and a *router* (mongos) passes each statement to its shards. The
*intent* of a row is the edits of records that its last save has committed, and that may not be written yet.
"""

__all__: list[str] = []
