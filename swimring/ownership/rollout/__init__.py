"""The roll that turns ``durable`` on in a running cluster: a migration from memory to rows by dual writes.

`Rollout` compares the declarations of the members. While they differ, `RolloutBackend` uses both the rows and the
copies in memory. `roll_heartbeats` keeps the rows of an attempt that was taken back out of the next one.
"""

__all__: list[str] = []
