"""How a call gets into a key and its answer out, and what a repeated call gets.

`activations.py` finds or opens the key, and gives the call its turn. The other files each serve one kind of call, or
watch the calls that wait. The answer of a ``once=True`` call is stored in the same write as its change.
"""

__all__: list[str] = []
