"""The main program of each child process in a `RealCluster`, the test cluster that runs its nodes as real processes.

The test cannot hand objects to another process. So it sends a `ChildSetup` as one line of JSON to the child's stdin, in
which each service or function is an `ImportPath`: the module and the name from which the child imports it.

The child opens its node, and reports to the test that it serves. At SIGTERM it leaves the cluster in good order. If the
test's process ends first, the child ends at once.
"""

import contextlib
import functools
import json
import os
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass, field
from typing import Any, NoReturn, Self

import trio

from swimring._internal.hidden_errors import is_assertion
from swimring._internal.nested_errors import leaves_of
from swimring.certificates import TlsMode, TlsSettings
from swimring.net.platforms import empty_standard_input
from swimring.node import Node, ServingInfo, open_node, open_parent_channel, wiring_of
from swimring.service import Service, running_node
from swimring.swim import Profile
from swimring.testing.clusters.web_setup import bind_real, serving_web
from swimring.testing.world.runtime.call_log import CallFiles, CallRecorder
from swimring.testing.world.runtime.simulation import seed_of_processes

from .import_path import ImportPath
from .relayed_machine import relayed


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSetup:
    """The settings of one process.

    Attributes:
        services: the services that it offers.
        beside: an async function of the test, which gets the node and runs as long as it does.
        web: the ASGI program that it serves.
        web_settings: the settings of its web server.
        web_port: the port of that server.
        middleware: functions around the calls of all services.
        resources: resources, each with the opener that replaces its own.
        profile: the name of a preset, or all fields of a profile.
        secret: the keys of the cluster in hexadecimal.
        tls: its certificate and access file.
        settings: further arguments of `open_node`.
        seed: the seed of the test.
        skew: seconds by which the wall clock of its machine is ahead at first.
        call_files: the prefix of the paths of the files into which it logs its calls, for the report of a failure.
        time_zero: the `Host.boot_time` from which the times of these events count.
        relay: the port of the test's proxy, which injects network faults, and the file with the skew of the wall
            clock; None in a cluster without faults.
    """

    services: tuple[ImportPath, ...]
    beside: ImportPath | None
    web: ImportPath | None = None
    web_settings: dict[str, Any] = field(default_factory=dict)
    web_port: int = 0
    middleware: tuple[ImportPath, ...] = ()
    resources: tuple[tuple[ImportPath, ImportPath], ...] = ()
    profile: Profile | str
    secret: tuple[str, ...] = field(repr=False)
    tls: TlsSettings | None = None
    settings: dict[str, Any] = field(repr=False)
    seed: int = 0
    skew: float = 0.0
    call_files: str = ""
    time_zero: float = 0.0
    relay: tuple[int, str] | None = None

    def to_json(self) -> bytes:
        """Encode the settings as one line."""
        return json.dumps(asdict(self), default=_as_text).encode() + b"\n"

    @classmethod
    def from_json(cls, line: bytes) -> Self:
        """Decode the result of `to_json`."""
        fields = json.loads(line)
        profile = fields["profile"]
        return cls(
            services=tuple(ImportPath(**path) for path in fields["services"]),
            beside=None if fields["beside"] is None else ImportPath(**fields["beside"]),
            web=None if fields["web"] is None else ImportPath(**fields["web"]),
            web_settings=fields["web_settings"],
            web_port=fields["web_port"],
            middleware=tuple(ImportPath(**path) for path in fields["middleware"]),
            resources=tuple((ImportPath(**path), ImportPath(**opener)) for path, opener in fields["resources"]),
            profile=profile if isinstance(profile, str) else Profile(**profile),
            secret=tuple(fields["secret"]),
            tls=None if fields["tls"] is None else TlsSettings(**fields["tls"]),
            **{name: fields[name] for name in ("settings", "seed", "skew", "call_files", "time_zero", "relay")},
        )


def _as_text(setting: TlsMode | os.PathLike[str]) -> str:
    """Return the text that `TlsSettings` takes in place of a mode or a path."""
    return setting.value if isinstance(setting, TlsMode) else os.fspath(setting)


def main() -> NoReturn:
    """Run the node until SIGTERM or the end of the test."""
    setup = ChildSetup.from_json(sys.stdin.buffer.readline())
    empty_standard_input()
    settings = setup.settings
    seed_of_processes.set(setup.seed)
    settings["instruments"] = [CallRecorder(settings["name"], CallFiles(setup.call_files, setup.time_zero).note)]
    # `relayed` replaces the wall clock. It comes before the imports, which may store a reference to `datetime.now`.
    with relayed(settings, *setup.relay) if setup.relay else contextlib.nullcontext():
        services = [path.load() for path in setup.services]
        beside = None if setup.beside is None else setup.beside.load()
        web = None if setup.web is None else setup.web.load()
        settings["middleware"] = [path.load() for path in setup.middleware]
        settings["resources"] = [path.load().opened_by(opener.load()) for path, opener in setup.resources]
        trio.run(_run_node, setup, services, beside, web)
    sys.exit(0)


async def _run_beside(beside: Callable[[Node], Awaitable[None]], node: Node) -> None:
    """End the process at once if an assertion fails. The test could pass in the seconds that a node takes to leave."""
    try:
        await beside(node)
    except BaseException as error:
        if any(map(is_assertion, leaves_of(error))):
            traceback.print_exc()
            os._exit(1)
        raise


async def _run_node(
    setup: ChildSetup, services: list[Service], beside: Callable[[Node], Awaitable[None]] | None, web: object
) -> None:
    secret = [bytes.fromhex(key) for key in setup.secret] or None
    # When the test ends, so does the rest of the cluster: there is no one to hand keys to.
    leave = functools.partial(os._exit, 1)
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            open_parent_channel(supervised=True, leave=leave) as parent,
            open_node(*services, profile=setup.profile, secret=secret, tls=setup.tls, **setup.settings) as node,
            trio.open_nursery() as nursery,
        ):
            if beside is not None:
                running_node.set(node)  # the lifespan of a web program uses this node
                nursery.start_soon(_run_beside, beside, node, name=beside)
            if web is not None:
                wiring_of(node).stop_at_crash(functools.partial(signal.raise_signal, signal.SIGTERM))
            async with serving_web(web, setup.web_settings, node, functools.partial(bind_real, setup.web_port)):
                await parent.send_serving(ServingInfo(name=node.name, address=str(node.me.address), url=None))
                await anext(signals)
            nursery.cancel_scope.cancel()
