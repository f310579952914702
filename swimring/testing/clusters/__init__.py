"""Clusters for tests, simulated or of processes, with their faults, load and invariants."""

__all__: list[str] = []
