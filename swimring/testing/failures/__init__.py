"""Sweeps over many seeds, and what follows a failure: its picture and its reduction."""

__all__: list[str] = []
