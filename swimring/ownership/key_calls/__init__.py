"""How a call gets into a key and its answer out, and what a repeated call gets.

`key_call.py` has the way of one call, and `activations.py` the table of open keys. The other files each serve one kind
of call, or watch the calls that wait. The answer of a ``once=True`` call is stored in the same write as its change.
"""

__all__: list[str] = []
