"""Turns: the calls of one key run one after the other, in the order of their arrival.

`key_lock.py` is the lock of a key. `deadlocks.py` finds keys that wait for each other, and `slow_turns.py` logs the
handlers that keep others waiting.
"""

__all__: list[str] = []
