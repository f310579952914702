"""Distinction between an address that cannot be bound and other errors of the operating system.

`open_node` also raises the errors of the resources of its services, such as a refused connection to a database.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from swimring.identity import Address
from swimring.net import Binding, Network, StreamListener, WrappedNetwork


class BindFailures(WrappedNetwork):
    """A network that remembers why a node could not bind its port or its Unix socket."""

    def __init__(self, network: Network) -> None:
        """Bind through ``network``."""
        super().__init__(network)
        self._last: tuple[OSError, str] | None = None

    def setting_of(self, error: OSError) -> str | None:
        """Return the setting whose address could not be bound; None if ``error`` has another cause."""
        return self._last[1] if self._last is not None and self._last[0] is error else None

    async def reserve(self, address: Address) -> Binding:
        """Bind as `Network.reserve`."""
        with self._remembered("listen"):
            return await super().reserve(address)

    async def bind_unix(self, path: str) -> StreamListener:
        """Listen as `Network.bind_unix`."""
        with self._remembered("unix-socket"):
            return await super().bind_unix(path)

    @contextmanager
    def _remembered(self, setting: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._last = error, setting
            raise
