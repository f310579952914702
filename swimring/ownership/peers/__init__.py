"""Requests about keys to other members: their fields, batches and repetitions.

Nothing here holds a lease or a state. The folders above decide what to ask, and what an answer means.
"""

__all__: list[str] = []
