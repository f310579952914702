"""Command line. The ``swimring`` script calls `main`."""

from .entrypoint import main

__all__ = ["main"]
