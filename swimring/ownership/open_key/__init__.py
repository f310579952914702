"""One open key: its turns, its state, its stored answers and its reminders.

Each object here belongs to a single key, and writes only under that key's lease.
"""

__all__: list[str] = []
