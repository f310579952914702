"""The released name of `swimring.rpc.pool.detours`."""

from .pool.detours import STREAM, Detours, Relay

__all__ = ["STREAM", "Detours", "Relay"]
