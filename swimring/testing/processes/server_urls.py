"""Replaces the host and the port in the URL of a server, such as a test's database.

A test with real processes injects network faults through a proxy, the *relay*. To cut a node off from its database, the
test gives that node the database's URL with a port of the relay in it. All else in the URL has to stay as it is, and a
URL by which the node could reach the server in another way is refused.
"""

from typing import Final
from urllib.parse import unquote, urlsplit

from swimring._internal.passwords import hide_password
from swimring.errors import ConfigError
from swimring.identity import Address

_PORTS: Final = {
    "postgresql": 5432,
    "postgres": 5432,
    "mongodb": 27017,
    "mysql": 3306,
    "redis": 6379,
    "http": 80,
    "ws": 80,
}
_OTHER_LOCATIONS: Final = frozenset({"host", "hostaddr", "port", "service"})
"""Options of libpq that replace the host and port of a URL. With them a node would bypass the relay."""


class ServerUrl:
    """``HOST:PORT``, or a URL with exactly one host and port of TCP."""

    def __init__(self, url: str, *, setting: str) -> None:
        """Read the address of the server.

        Raises:
            ConfigError: ``url`` is none of these; the error names ``setting``.
        """
        try:
            parts = urlsplit(url if "://" in url else f"//{url}")
            host = parts.hostname
            port = parts.port or _PORTS.get(parts.scheme)
        except ValueError:
            raise _refusal(url, setting) from None
        if not host or not port or set(host) & set(",%= "):  # several hosts, a Unix socket, or libpq's key=value
            raise _refusal(url, setting)
        self.is_postgresql = parts.scheme in {"postgresql", "postgres"}
        options = [unquote(pair.partition("=")[0]) for pair in parts.query.split("&")]
        if self.is_postgresql and _OTHER_LOCATIONS.intersection(options):
            raise ConfigError(setting, hide_password(url), "a URL without host, hostaddr, port or service in its query")
        self.address = Address(host, port)
        start = len(f"{parts.scheme}://") if parts.scheme else 0
        self._before = url[: start + parts.netloc.rfind("@") + 1]
        self._after = url[start + len(parts.netloc) :]

    def at(self, address: Address) -> str:
        """Return the URL with another host and port."""
        return f"{self._before}{address}{self._after}"


def _refusal(url: str, setting: str) -> ConfigError:
    return ConfigError(setting, hide_password(url), "HOST:PORT, or a URL with exactly one host and port of TCP")
