"""Sixteen programs with one ordinary bug each, and the two tests that a user would write for them."""

from . import services, trio_programs
from .kit import BUGS

__all__ = ["BUGS", "services", "trio_programs"]
