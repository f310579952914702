"""Demo: count words on a ring of three processes and kill one of them half way."""

__all__: list[str] = []
