"""A cache of the host names of members, so that datagrams do not wait for name look-ups.

`look_up` and `numeric` wait for the first look-up of a name, at most a second. `cached` never waits. Afterwards the
last result stays valid while a task repeats the look-up. A slow or failing name server therefore delays no datagram and
makes no member unreachable that was found before.
"""

import errno
import functools
import ipaddress
import logging
from dataclasses import dataclass
from typing import Final

import trio

from swimring.identity import Address
lazy from swimring.net import Datagrams, Network

_log = logging.getLogger("swimring.gossip")
_FOUND_FOR: Final = 60.0
_UNKNOWN_FOR: Final = 10.0
_LOOK_UP_WITHIN: Final = 1.0
_MAX_CACHED: Final = 4096
_WAITING: Final = 64


@dataclass(slots=True)
class _Known:
    """The last address found for a name, if any, and when to look it up again."""

    address: Address | None
    until: float


class Resolver:
    """The addresses of host names, looked up again every minute, or every 10 s after a failure.

    Holds 4,096 names; beyond that the earliest result is dropped. At most 64 names wait to be looked up again.
    """

    def __init__(self, network: Network, datagrams: Datagrams) -> None:
        """Look names up through ``network``, and choose addresses that ``datagrams`` can reach."""
        self._network = network
        self._reaches = datagrams.reaches
        self._known: dict[Address, _Known] = {}
        self._due, self._asked = trio.open_memory_channel["Address"](_WAITING)

    async def look_up(self, address: Address) -> None:
        """Wait for the first look-up of a name, at most a second. Afterwards `numeric` answers at once."""
        if not _is_literal(address.host) and address not in self._known:
            await self._look_up(address)

    async def numeric(self, address: Address) -> Address:
        """Return the numeric address for ``address``.

        Raises:
            OSError: the name is not known, or its first look-up took more than a second.
        """
        if _is_literal(address.host):
            return address
        known = self._known.get(address)
        if known is None:
            known = await self._look_up(address)
        elif trio.current_time() >= known.until:
            self._ask_again(address, known)
        if known.address is None:
            raise OSError(
                errno.EHOSTUNREACH, f"{address.host!r} is not known, or has no address that this socket reaches"
            )
        return known.address

    def cached(self, address: Address) -> Address | None:
        """Return the result of `numeric` if it is known without a look-up, otherwise None."""
        if _is_literal(address.host):
            return address
        known = self._known.get(address)
        return None if known is None else known.address

    async def run(self) -> None:
        """Repeat the look-ups that are due, one after the other, until cancelled."""
        async for address in self._asked:
            await self._look_up(address)

    def _ask_again(self, address: Address, known: _Known) -> None:
        known.until = trio.current_time() + _UNKNOWN_FOR  # one repetition, however many datagrams are sent meanwhile
        try:
            self._due.send_nowait(address)
        except trio.WouldBlock:
            _log.debug("%s is looked up later: too many names are waiting", address.host)

    async def _look_up(self, address: Address) -> _Known:
        found = None
        with trio.move_on_after(_LOOK_UP_WITHIN):
            try:
                found = next(filter(self._reaches, await self._network.resolve(address)), None)
            except OSError as error:
                _log.debug("the look-up of %s failed: %s", address.host, error)
        until = trio.current_time() + (_UNKNOWN_FOR if found is None else _FOUND_FOR)
        before = self._known.pop(address, None)
        if found is None and before is not None:
            found = before.address
        known = self._known[address] = _Known(found, until)
        if len(self._known) > _MAX_CACHED:
            del self._known[next(iter(self._known))]
        return known


@functools.lru_cache(maxsize=4096)
def _is_literal(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
