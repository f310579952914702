"""PostgreSQL servers of the tests' own, and samples of stored data."""
