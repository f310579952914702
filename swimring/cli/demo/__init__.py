"""Demo: count words on a ring of three processes and kill one of them half way."""

from .driver import run_demo

__all__ = ["run_demo"]
