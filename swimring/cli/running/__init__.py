"""Commands that start nodes: ``swimring run`` and ``swimring dev``, with their options, processes and signals.

A command ends each process that it has started.
"""

__all__: list[str] = []
