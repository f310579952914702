"""Calls to a cluster from outside, for programs on asyncio, on Trio, or without an event loop."""

from .blocking import Blocking, BlockingCaller, BlockingMesh, connect_blocking
from .connector import connect
from .mesh import Mesh

__all__ = ["Blocking", "BlockingCaller", "BlockingMesh", "Mesh", "connect", "connect_blocking"]
