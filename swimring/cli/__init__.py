"""Command line. The ``swimring`` script calls `main`.

Where a change goes:

A command
    Decided in: `./app.py` (name, help, example).
    Carried out by: the function that its entry there names, as `operate:drain` names `drain` in `./cluster/operate.py`.
"""

from .entrypoint import main

__all__ = ["main"]
