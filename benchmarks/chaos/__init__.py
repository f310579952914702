"""Long runs of node processes that are restarted, killed, stopped and partitioned under load; not part of the tests."""
