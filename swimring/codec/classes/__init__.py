"""Validators for the classes of a program: dataclasses, attrs and pydantic, with their unions and upgrades."""

__all__: list[str] = []
