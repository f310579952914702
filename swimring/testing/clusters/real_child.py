"""The program of one node of a `RealCluster`, which runs it as a `NodeProcess`.

It reads its settings from stdin, drains at SIGTERM, and ends at once when the test has ended.
"""

from __future__ import annotations

import functools
import json
import os
import signal
import sys
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, NoReturn, Self

import trio

from swimring.node import ServingInfo, open_node, open_parent_channel
from swimring.swim import Profile

from .import_path import ImportPath

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.node import Node
    from swimring.service import Service


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSetup:
    """The settings of one process.

    Attributes:
        services: the services that it offers.
        beside: the function that runs beside the node.
        middleware: functions around the calls of all services.
        resources: resources, each with the opener that replaces its own.
        profile: the name of a preset, or all fields of a profile.
        secret: the keys of the cluster in hexadecimal.
        settings: further arguments of `open_node`.
    """

    services: tuple[ImportPath, ...]
    beside: ImportPath | None
    middleware: tuple[ImportPath, ...] = ()
    resources: tuple[tuple[ImportPath, ImportPath], ...] = ()
    profile: Profile | str
    secret: tuple[str, ...] = field(repr=False)
    settings: dict[str, Any]

    def to_json(self) -> bytes:
        """Encode the settings as one line."""
        return json.dumps(asdict(self)).encode() + b"\n"

    @classmethod
    def from_json(cls, line: bytes) -> Self:
        """Decode the result of `to_json`."""
        fields = json.loads(line)
        profile = fields["profile"]
        return cls(
            services=tuple(ImportPath(**one) for one in fields["services"]),
            beside=None if fields["beside"] is None else ImportPath(**fields["beside"]),
            middleware=tuple(ImportPath(**one) for one in fields["middleware"]),
            resources=tuple((ImportPath(**one), ImportPath(**opener)) for one, opener in fields["resources"]),
            profile=profile if isinstance(profile, str) else Profile(**profile),
            secret=tuple(fields["secret"]),
            settings=fields["settings"],
        )


def main() -> NoReturn:
    """Run the node until SIGTERM or the end of the test."""
    setup = ChildSetup.from_json(sys.stdin.buffer.readline())
    services = [one.load() for one in setup.services]
    beside = None if setup.beside is None else setup.beside.load()
    setup.settings["middleware"] = [one.load() for one in setup.middleware]
    setup.settings["resources"] = [one.load().opened_by(opener.load()) for one, opener in setup.resources]
    trio.run(_run_node, setup, services, beside)
    sys.exit(0)


async def _run_node(
    setup: ChildSetup, services: list[Service], beside: Callable[[Node], Awaitable[None]] | None
) -> None:
    secret = [bytes.fromhex(key) for key in setup.secret] or None
    # When the test ends, so does the rest of the cluster: there is no one to hand keys to.
    leave = functools.partial(os._exit, 1)
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            open_parent_channel(supervised=True, leave=leave) as parent,
            open_node(*services, profile=setup.profile, secret=secret, **setup.settings) as node,
            trio.open_nursery() as nursery,
        ):
            if beside is not None:
                nursery.start_soon(beside, node)
            await parent.send_serving(ServingInfo(name=node.name, address=str(node.me.address), url=None))
            async for _ in signals:
                break
            nursery.cancel_scope.cancel()
