"""Parser of the setting ``join``.

| form | meaning |
|---|---|
| ``HOST:PORT``, ``[IPV6]:PORT``, ``dns+HOST:PORT`` | all addresses of the host, looked up again each time |
| ``dns+srv://NAME`` | the targets of the SRV records of NAME |
| ``dns+srv://SERVER:PORT/NAME`` | the same, from that name server |
| ``file:PATH`` | one HOST:PORT in each line, read again each time |
| ``multicast``, ``multicast://GROUP:PORT`` | the nodes that answer on this network |
"""

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swimring._internal.text_files import expand_home
from swimring.errors import ConfigError
from swimring.identity import Address

from .static import Seeds

MULTICAST_GROUP: Final = Address("239.192.79.79", 7978)
"""The default group: from the range that RFC 2365 reserves for organisations, on the port below that of nodes."""

_DNS_PORT: Final = 53
_SCHEME: Final = re.compile(r"multicast$|multicast://|dns\+srv://|dns\+|file:", re.IGNORECASE)
_FORMS: Final = (
    "write HOST:PORT, dns+HOST:PORT, dns+srv://NAME, dns+srv://SERVER:PORT/NAME, file:PATH, multicast "
    "or multicast://GROUP:PORT"
)


@dataclass(frozen=True, slots=True)
class SeedFile:
    """A file with seed addresses."""

    path: Path

    def __str__(self) -> str:
        return f"file:{self.path}"


@dataclass(frozen=True, slots=True)
class SrvName:
    """A name with SRV records, and the name server to ask; None for the name servers of this machine."""

    name: str
    server: Address | None = None

    def __str__(self) -> str:
        return f"dns+srv://{self.server}/{self.name}" if self.server else f"dns+srv://{self.name}"


@dataclass(frozen=True, slots=True)
class MulticastGroup:
    """An IPv4 multicast group and its port."""

    group: Address

    def __str__(self) -> str:
        return f"multicast://{self.group}"


type Source = Address | SeedFile | SrvName | MulticastGroup | Seeds
"""One source of seed addresses."""


def parse_source(written: object, *, setting: str) -> Source:
    """Parse one entry of ``join``.

    Raises:
        ConfigError: the entry has none of the forms and is not a `Seeds` object.
    """
    match written:
        case Address():
            return written
        case str():
            return _read_text(written, setting)
        case Seeds():
            return written
        case _:
            raise ConfigError(setting, written, f"{_FORMS}, or give an Address or an object with addresses()")


def read_sources(written: Iterable[object], *, setting: str) -> tuple[Source, ...]:
    """Parse all entries of ``join``.

    Raises:
        ConfigError: an entry is invalid, or ``written`` is no list.
    """
    if isinstance(written, str) or not isinstance(written, Iterable):
        raise ConfigError(setting, written, "give a list of addresses, even if it is one")
    return tuple(parse_source(source, setting=setting) for source in written)


def _read_text(text: str, setting: str) -> Source:
    if scheme_found := _SCHEME.match(text):
        text = scheme_found[0].lower() + text[scheme_found.end() :]
    if text == "multicast":
        return MulticastGroup(MULTICAST_GROUP)
    scheme, has_scheme, rest = text.partition("://")
    if has_scheme and scheme == "multicast":
        return _read_group(rest, text, setting)
    if has_scheme and scheme == "dns+srv":
        server, slash, name = rest.rpartition("/")
        if not name or "/" in server or (slash and not server):
            raise ConfigError(setting, text, "write dns+srv://NAME or dns+srv://SERVER:PORT/NAME")
        return SrvName(name, Address.parse(server, default_port=_DNS_PORT, setting=setting) if server else None)
    if text.startswith("file:"):
        path = text.removeprefix("file:").removeprefix("//")
        if not path:
            raise ConfigError(setting, text, "write file:PATH")
        return SeedFile(expand_home(path, setting=setting))
    if has_scheme:
        raise ConfigError(setting, text, _FORMS)
    return Address.parse(text.removeprefix("dns+"), setting=setting)


def _read_group(rest: str, text: str, setting: str) -> MulticastGroup:
    group = Address.parse(rest, default_port=MULTICAST_GROUP.port, setting=setting)
    try:
        multicast = ipaddress.IPv4Address(group.host).is_multicast
    except ValueError:
        multicast = False
    if not multicast or not group.port:
        raise ConfigError(setting, text, "a multicast group is an IPv4 address from 224.0.0.0 to 239.255.255.255")
    return MulticastGroup(group)
