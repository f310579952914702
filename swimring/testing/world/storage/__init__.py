"""Simulated disks and the simulated database."""

__all__: list[str] = []
