"""Ids of parameters that are the same in every process, so that xdist can distribute the tests."""

from __future__ import annotations

import re


def parameter_id(value: object) -> str:
    """Return the ``repr`` of a parameter without memory addresses."""
    return re.sub(r"( object)? at 0x[0-9a-fA-F]+", "", repr(value))
