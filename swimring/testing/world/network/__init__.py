"""The simulated network: hosts, sockets, and the faults of packets."""

__all__: list[str] = []
