"""Seeds from SRV records (RFC 2782), with dnspython, which is the extra ``dns``.

Plain host names do not need it: the network resolves them with the system's resolver, which reads /etc/hosts. SRV
records contain ports, which a scheduler needs that gives each node its own port.
"""

import logging
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any, Final

import trio

from swimring.errors import ConfigError, MissingExtra
from swimring.identity import Address
from swimring.net import SocketNetwork

try:
    import dns.asyncbackend
    import dns.asyncresolver
    import dns.exception
    import dns.rdatatype
    import dns.resolver
except ModuleNotFoundError as error:
    if error.name is None or error.name.partition(".")[0] != "dns":
        raise
    raise MissingExtra("dns", "dns") from error


logger = logging.getLogger(__name__)

_KINDS: Final = (dns.rdatatype.A, dns.rdatatype.AAAA)
_MAX_TARGETS: Final = 64
_ANSWER_WITHIN: Final = 2.0
"""Seconds for one query, shared by the name servers. Two queries follow each other, and a source has 5 s."""


def _trio_backend() -> Any:
    """Return dnspython's way to run on Trio; raises `ConfigError` if it refuses the installed one."""
    # dnspython refuses a Trio that is older than its own release was tested with. Ours runs with each supported Trio.
    with suppress(AttributeError, TypeError):
        dns._features.force("trio", True)  # noqa: SLF001, FBT003 - its way around that check has no public name
    try:
        return dns.asyncbackend.get_backend("trio")
    except ImportError as error:
        requirements = [line.partition(";")[0].strip() for line in metadata.requires("dnspython") or ()]
        needed = next((name for name in requirements if name.startswith("trio")), "a later Trio")
        raise ConfigError("dns", None, f"dnspython refuses Trio {trio.__version__}: install {needed}") from error


_BACKEND: Final = _trio_backend()


class SrvSeeds:
    """The targets of the SRV records of a name, queried again at each look-up."""

    def __init__(
        self,
        name: str,
        *,
        server: Address | None = None,
        configuration: str | Path = "/etc/resolv.conf",
        port: int = 53,
    ) -> None:
        """Query ``server``, or else the name servers of ``configuration`` at ``port``.

        The search list of the configuration completes a short name.
        """
        self._name = name
        self._server = server
        self._configuration = str(configuration)
        self._port = port

    def __repr__(self) -> str:
        return f"<SrvSeeds {self._name}>"

    async def addresses(self) -> tuple[Address, ...]:
        """Return the numeric addresses of the targets, by priority and then by weight, the greater one first.

        A name that does not exist or has no SRV records has no addresses. A target that cannot be resolved is left out
        as long as there are others.

        Raises:
            OSError: no name server has answered.
        """
        resolver = await self._resolver()
        records = await _query(resolver, self._name, dns.rdatatype.SRV)
        targets = sorted((srv.priority, -srv.weight, str(srv.target), srv.port) for srv in records)[:_MAX_TARGETS]
        hosts: dict[tuple[str, dns.rdatatype.RdataType], list[str]] = {}
        failures: list[OSError] = []

        async def look_up(target: str, kind: dns.rdatatype.RdataType) -> None:
            try:
                hosts[target, kind] = [record.address for record in await _query(resolver, target, kind)]
            except OSError as error:
                logger.debug("a target of %s: %s", self._name, error)
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for target in dict.fromkeys(target for _, _, target, _ in targets):
                for kind in _KINDS:
                    nursery.start_soon(look_up, target, kind)
        found = [
            Address(host, port)
            for _, _, target, port in targets
            for kind in _KINDS
            for host in hosts.get((target, kind), ())
        ]
        if failures and not found:
            raise failures[0]
        return tuple(dict.fromkeys(found))

    async def _resolver(self) -> dns.asyncresolver.Resolver:
        # A new one for each look-up: the configuration may have changed, and a cache would keep old records.
        resolver = dns.asyncresolver.Resolver(self._configuration, configure=self._server is None)
        resolver.port = self._port
        resolver.use_search_by_default = self._server is None
        if self._server is not None:
            resolver.nameservers = await _hosts_of(self._server)
            resolver.port = self._server.port
        resolver.lifetime = _ANSWER_WITHIN
        resolver.timeout = _ANSWER_WITHIN / len(resolver.nameservers)  # the last one has its share even if others hang
        return resolver


async def _hosts_of(server: Address) -> list[str]:
    """Return the IP addresses of a name server, since dnspython takes no host name."""
    try:
        return [address.host for address in await SocketNetwork().resolve(server)]
    except OSError as error:
        raise OSError(f"the name server {server.host}: {error}") from error


async def _query(resolver: dns.asyncresolver.Resolver, name: str, kind: dns.rdatatype.RdataType) -> list[Any]:
    """Return the records of one kind that ``name`` has; none if the name does not exist.

    Raises:
        OSError: no name server has answered.
    """
    try:
        answer = await resolver.resolve(name, kind, backend=_BACKEND)
    except dns.resolver.NXDOMAIN, dns.resolver.NoAnswer:
        return []
    except dns.exception.DNSException as error:
        raise OSError(f"{name}: {error}") from error
    return list(answer)
