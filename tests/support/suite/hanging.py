"""When a test on the real clock has hung."""

from __future__ import annotations

from typing import Final

HANGS: Final = 300.0
"""Seconds after which a test fails because it hangs. Even on a busy machine, each one ends long before."""
