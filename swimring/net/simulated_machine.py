"""The network and host of a simulated process, for a node that the program of that process opens by its lifespan."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from .host import Host
from .interfaces import Network

simulated_machine: Final[ContextVar[Callable[[], tuple[Network, Host] | tuple[None, None]]]] = ContextVar(
    "swimring_simulated_machine", default=lambda: (None, None)
)
"""A function that returns them; None for both where the real ones apply."""
