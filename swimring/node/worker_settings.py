"""Derives the settings of each *worker*, when one machine runs several nodes from the same settings.

Workers cannot share a port, a name or a folder. So each has a number, from 1, and adds it:

    listen=":7979", name="web"    ->    worker 1: port 7979, "web-1"    worker 2: port 7980, "web-2"

``swimring run --workers`` and `swimring.asgi.lifespan` both use these rules.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from swimring.discovery import loopback_seeds
from swimring.errors import ConfigError
from swimring.identity import Address

MAX_WORKERS: Final = 64
_NUMBERED: Final = {"name": "{}-{}", "unix_socket": "{}-{}", "state": "{}/{}"}
"""For each setting, how the value and the worker's number are joined."""
_REACHED_AT: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - this machine reaches wildcards at loopback


def check_workers(workers: int) -> None:
    """Check the number of workers.

    Raises:
        ConfigError: it is out of range.
    """
    if type(workers) is not int or not 1 <= workers <= MAX_WORKERS:
        raise ConfigError("workers", workers, f"from 1 to {MAX_WORKERS}")


def consecutive_addresses(first: Address, workers: int) -> list[Address]:
    """Return the address of each worker: the port of ``first``, and those that follow."""
    return [Address(first.host, first.port + offset) for offset in range(workers)]


def number_settings(settings: Mapping[str, Any], number: int) -> dict[str, Any]:
    """Return the name, the paths and the advertised address of the worker ``number``, as far as ``settings`` has them.

    Raises:
        ConfigError: ``advertise`` is not an address.
    """
    numbered = {
        name: form.format(settings[name], number)
        for name, form in _NUMBERED.items()
        if settings.get(name) and isinstance(settings[name], str | Path)  # a `Store` is used as it is
    }
    if advertise := settings.get("advertise"):
        numbered["advertise"] = add_to_port("advertise", advertise, number - 1, default=0)
    return numbered


def add_to_port(setting: str, text: str, offset: int, *, default: int) -> str:
    """Return the address ``text`` with a greater port. Port 0 stays.

    Raises:
        ConfigError: ``text`` is not an address. The error names ``setting``.
    """
    address = Address.parse(text, default_port=default, setting=setting)
    return str(Address(address.host, address.port + offset)) if address.port else text


def worker_seeds[Seed](addresses: Sequence[Address], number: int, join: Iterable[Seed]) -> tuple[Address | Seed, ...]:
    """Return what the worker ``number`` joins: the others, and ``join`` or, if that is empty, the default ports."""
    own = addresses[number - 1]
    seeds: list[Address | Seed] = []
    for address in addresses:
        if address != own:
            seeds.append(Address(_REACHED_AT.get(address.host, address.host), address.port))
    seeds.extend(tuple(join) or loopback_seeds(own))
    return tuple(dict.fromkeys(seeds))  # each only once
