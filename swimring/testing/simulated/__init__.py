"""The simulated cluster: real nodes on the hosts of the simulated world, and the invariants that watch them."""

__all__: list[str] = []
