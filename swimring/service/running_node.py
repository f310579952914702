"""The node beside which a web program runs, so that the program's lifespan opens no second one."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from .callers.typed_caller import TypedCaller

running_node: Final[ContextVar[TypedCaller | None]] = ContextVar("swimring_running_node", default=None)
"""The node of ``swimring run --http``, or the simulated node that runs the current task."""
