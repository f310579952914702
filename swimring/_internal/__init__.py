"""Small tools that several layers use. They are unrelated, so each is imported from its own module."""

__all__: list[str] = []
