"""Seeds, the addresses at which a node looks for its cluster: the protocol of a source, and the fixed sources.

Nodes on one machine need no configuration. Each binds the first free loopback port from 7979 to 7998 and occasionally
tries the others, so they find each other in whatever order they start.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, Protocol, runtime_checkable

import trio

from swimring._internal.loopback_ports import LOOPBACK_PORTS, loopback_ports
from swimring._internal.platforms import PORT_IS_TAKEN
from swimring.errors import ConfigError
from swimring.identity import Address
from swimring.net import Binding, Network, ports_to_try

LOOPBACK: Final = "127.0.0.1"


@runtime_checkable
class Seeds(Protocol):
    """A source of addresses to try while a node is alone, and occasionally afterwards.

    To find peers by any other means, implement this method and put an instance into ``join``.

    A host may be a name, and the node leaves out its own address. A failing source is logged once. A name that does not
    exist is no failure: it has no addresses.

    Among the built-in sources, ``dns+`` uses /etc/hosts and search domains. ``dns+srv`` uses search domains, and port
    53 of a given server by default. A ``file:`` is UTF-8 or UTF-16. ``multicast`` defaults to the group 239.192.79.79
    and port 7978. It sends at most one query a second, on the interface to which the node is bound, and passes no
    router.

    If a member advertises a name, others keep its last address while no resolver answers. If the name has both IPv4 and
    IPv6 addresses, a member sends datagrams to the address of its own family.
    """

    async def addresses(self) -> Sequence[Address]:
        """Return the current addresses; none if there are none at the moment.

        Hosts may be names, and this node's own address may be among them. While the node is alone, the method is
        called with pauses from 0.1 s up to 5 s, later once per ``heal_interval``. It has 5 s. If it takes longer or
        raises, its last result stays valid, and the log reports that once.
        """
        ...


class StaticSeeds:
    """The addresses from the settings."""

    def __init__(
        self, seeds: Iterable[Address], *, network: Network | None = None, own: Iterable[Address] = ()
    ) -> None:
        """Return ``seeds`` at each look-up, except ``own``. With a ``network``, host names are resolved each time."""
        self._seeds = tuple(seeds)
        self._network = network
        self._own = frozenset(own)

    def __repr__(self) -> str:
        return f"<StaticSeeds {', '.join(map(str, self._seeds)) or 'none'}>"

    async def addresses(self) -> tuple[Address, ...]:
        """Return the addresses. Without a network their hosts may be names; with one, unknown names are left out."""
        await trio.lowlevel.checkpoint()
        found: list[Address] = []
        for seed in self._seeds:
            with suppress(OSError):
                found += [seed] if self._network is None else await self._network.resolve(seed)
        return tuple(address for address in dict.fromkeys(found) if address not in self._own)


def loopback_seeds(own: Address) -> tuple[Address, ...]:
    """Return the loopback addresses at which other nodes of this machine may listen."""
    # Other nodes find a node on one of the usual ports in any case, also if a test has named that port.
    ports = LOOPBACK_PORTS if own.port in LOOPBACK_PORTS else loopback_ports()
    return tuple(address for port in ports if (address := Address(LOOPBACK, port)) != own)


async def take_loopback_port(network: Network) -> Binding:
    """Reserve the first of the `loopback_ports` that is free for both UDP and TCP: see `Network.reserve`.

    Raises:
        ConfigError: all ports are taken.
        OSError: this machine has no loopback interface.
    """
    ports = loopback_ports()
    for port in ports_to_try(ports):
        try:
            return await network.reserve(Address(LOOPBACK, port))
        except OSError as error:
            if error.errno not in PORT_IS_TAKEN:
                raise
    tried = f"{LOOPBACK}:{ports[0]} to {ports[-1]}"
    raise ConfigError(
        "listen", tried, "every one of these ports is taken: name an address of your own, port 0 finds one"
    )
