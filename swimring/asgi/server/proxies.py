"""The scheme and the client of a request that has passed proxies: ``X-Forwarded-Proto`` and ``X-Forwarded-For``.

Any client can send these headers. So they count only if the connection comes from a trusted proxy. Each proxy appends
its own client to the list, which is therefore true only from its end back to the first address that is not trusted.
"""

from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import Final

lazy from starlette.types import Scope

from swimring.errors import ConfigError
from swimring.identity import Address

FORWARDED: Final = frozenset({b"x-forwarded-proto", b"x-forwarded-for"})
_IS_SECURE: Final = {"http": False, "ws": False, "https": True, "wss": True}
_LONGEST_ADDRESS: Final = 64


class TrustedProxies:
    """Loopback, and the networks that ``--http-trusted-proxy`` names."""

    def __init__(self, networks: Sequence[IPv4Network | IPv6Network]) -> None:
        """Trust ``networks``."""
        self._networks = networks
        self._is_trusted = lru_cache(256)(self._check)

    def has_sent(self, scope: Scope) -> bool:
        """Return whether the connection of a request comes from a trusted proxy."""
        return scope["client"] is not None and self._is_trusted(scope["client"][0])

    def apply(self, scope: Scope) -> None:
        """Put into ``scope`` what trusted proxies report."""
        if not self.has_sent(scope):
            return
        if (schemes := _entries(scope, b"x-forwarded-proto")) and schemes[-1] in _IS_SECURE:
            scope["scheme"] = ("http" if scope["type"] == "http" else "ws") + "s" * _IS_SECURE[schemes[-1]]
        for entry in reversed(_entries(scope, b"x-forwarded-for")):
            is_address = len(entry) <= _LONGEST_ADDRESS  # a longer text must not enter the caches
            host, _ = scope["client"] = _host_and_port(entry) if is_address else (entry, 0)
            if not (is_address and self._is_trusted(host)):
                return

    def _check(self, host: str) -> bool:
        try:
            address = ip_address(host)
        except ValueError:  # such as "unknown"
            return False
        if isinstance(address, IPv6Address):  # a socket for both versions reports IPv4 in this form
            address = address.ipv4_mapped or address
        return address.is_loopback or any(address in network for network in self._networks)


def _entries(scope: Scope, header: bytes) -> list[str]:
    values = (value.decode("latin-1").lower() for name, value in scope["headers"] if name == header)
    entries = (part.strip() for value in values for part in value.split(","))
    return [entry for entry in entries if entry]


@lru_cache(256)
def _host_and_port(entry: str) -> tuple[str, int]:
    """Read ``HOST``, ``HOST:PORT`` or ``[HOST]:PORT``. Some load balancers send the port; an unknown one is 0."""
    try:
        address = Address.parse(entry, default_port=0)
    except ConfigError:
        return entry, 0
    return address.host, address.port
