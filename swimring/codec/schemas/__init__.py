"""Descriptions of types: JSON Schema, the source of contracts, and the comparison of two versions."""

__all__: list[str] = []
