"""Bugs that the ordinary tests must catch: mutation testing with a fixed list, which is bugs.toml."""
