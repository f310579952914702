"""The node beside which a web program runs, so that the program's lifespan opens no second one."""

from contextvars import ContextVar
from typing import Final

from .callers.typed_caller import TypedCaller

running_node: Final[ContextVar[TypedCaller | None]] = ContextVar("swimring_running_node", default=None)
"""The node of ``swimring run --http``, or the simulated node that runs the current task."""
