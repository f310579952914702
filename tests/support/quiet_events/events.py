"""The routine events. Each is a class, of which a scene makes one object."""

import math
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swimring import Service, Unreachable, issue_certificate
from swimring.calls.connections import idle_connections
from swimring.mux import Limits
from tests.support.quiet_events.kinds import SERVICES


class Event:
    bystanders = 0
    """The nodes that it needs besides the owner and the entry."""
    ends_connection = False
    is_between_nodes = False
    """Whether a client meets it only through a node that forwards its calls."""
    grace = math.inf
    """An exception to the law: a call may fail if it stays open for that many seconds after the event."""

    def __init__(self, scene):
        self.scene = scene

    def configure(self):
        """Change the settings, before any node starts."""

    async def prepare(self):
        """Run before the first call."""

    async def happen(self):
        """Run among the calls."""


class SlowLink(Event):
    async def prepare(self):
        scene = self.scene
        scene.cluster.network.stream_buffer = 1 << 20
        bytes_per_second = 5e6 if scene.kind_name == "large_calls" else max(20_000, 10 * scene.size)
        scene.stack.enter_context(scene.cluster.bandwidth(bytes_per_second))


class CrossedDials(Event):
    bystanders = 2
    ends_connection = is_between_nodes = True

    def configure(self):
        self.scene.lead = self.scene.pause = 0

    async def happen(self):
        scene = self.scene
        await trio.sleep(scene.rng.uniform(0, scene.delay))
        await scene.greet(scene.owner.node, scene.entry)


class DialLimit(Event):
    """The caller closes its idle connection, to dial other nodes."""

    bystanders = 4
    ends_connection = True

    def configure(self):
        self.scene.settings["limits"] = Limits(dials=3)
        self.scene.pause = 12 * self.scene.delay

    async def prepare(self):
        await self.scene.connect()

    async def happen(self):
        for node in self.scene.bystanders * 2:
            with suppress(Unreachable):  # all its connections are in use
                await self.scene.greet(self.scene.dialler, node)
            await trio.sleep(self.scene.write_takes / 2)


class IdleTimer(Event):
    """The timer runs as in a large cluster, but so quickly that it falls between two calls."""

    bystanders = 2
    ends_connection = True

    def configure(self):
        scene = self.scene
        patch = scene.stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(idle_connections, "MIN_OPEN", 0)
        patch.setattr(idle_connections, "IDLE_FOR", 0.2)
        scene.pause = 0.7

    async def happen(self):
        await trio.sleep(2)


class NewSecret(Event):
    ends_connection = True
    grace = 10

    def configure(self):
        self.scene.secret = [b"1" * 32, b"2" * 32]
        self.scene.settings["encrypt"] = self.scene.rng.choice(["off", "auto"])

    async def prepare(self):
        await self.scene.connect()
        self.old, new = await self.scene.owner.node.request({"ns": "swimring", "cmd": "keys"})
        await self.scene.on_each(lambda node: node.request({"ns": "swimring", "cmd": "use key", "identity": new}))
        await trio.sleep(0.5)

    async def happen(self):
        removal = {"ns": "swimring", "cmd": "remove key", "identity": self.old}
        await self.scene.on_each(lambda node: node.request(removal))


class NewCertificate(Event):
    def configure(self):
        self.folder = folder = Path(self.scene.stack.enter_context(tempfile.TemporaryDirectory()))
        self.write_access()
        self.tls = replace(self.issue("old"), cert=folder / "cert", key=folder / "key", ca=folder / "ca")
        self.tls.key.touch(0o600)
        self.certify("old")
        self.trust("old")
        self.scene.settings["tls"] = self.tls

    async def happen(self):
        self.certify("old")
        await self.reload()

    def write_access(self, *more):
        lines = ['operators = ["team"]', 'identities.team = "spiffe://example.org/team"']
        lines += [f'services.{name}.run_by = "team"' for name in ("greeter", *(one.name for one in SERVICES), *more)]
        (self.folder / "access.toml").write_text("\n".join(lines))

    def issue(self, authority):
        return issue_certificate("team", access=self.folder / "access.toml", folder=self.folder / authority)

    def certify(self, authority):
        issued = self.issue(authority)
        self.tls.cert.write_bytes(issued.cert.read_bytes())
        self.tls.key.write_bytes(issued.key.read_bytes())

    def trust(self, *authorities):
        self.tls.ca.write_bytes(b"".join(self.issue(name).ca.read_bytes() for name in authorities))

    async def reload(self):
        await self.scene.on_each(lambda node: node.reload())
        await trio.sleep(1.1)  # a client reads the files every second


class NewAccessFile(NewCertificate):
    async def happen(self):
        self.write_access("another")
        await self.reload()


class NewAuthority(NewCertificate):
    ends_connection = True
    grace = 10

    async def prepare(self):
        await self.scene.connect()
        self.trust("old", "new")
        await self.reload()
        self.certify("new")
        await self.reload()

    async def happen(self):
        self.trust("new")
        await trio.sleep(self.scene.rng.choice([0, 1]))  # the nodes notice first, or the client
        await self.reload()


class NewSettings(Event):
    async def happen(self):
        for limit in (50_000, None):
            for name in ("rate", "at_once"):
                await self.scene.owner.node.set_for_all(f"{name}/{self.scene.kind.service.name}", limit)
        await self.scene.on_each(lambda node: node.update(tags={"colour": "green"}))


class AnotherService(Event):
    async def happen(self):
        service = Service("another")
        service.own_keys(int, replicas=0)
        await self.scene.on_each(lambda node: node.add_service(service))
        await self.scene.on_each(lambda node: node.remove_service(service))


class Leave(Event):
    """A node of the same service leaves. It has other keys."""

    def configure(self):
        self.scene.has_sibling = True

    async def happen(self):
        await self.scene.sibling.drain()


class Join(Leave):
    async def prepare(self):
        await self.scene.sibling.drain()
        await self.scene.cluster.settled()

    async def happen(self):
        await self.scene.sibling.restart()
        await self.scene.cluster.settled()


class EntryLeaves(Event):
    """The node that a client has connected to leaves."""

    bystanders = 1

    def configure(self):
        if self.scene.kind.is_forwarded:
            self.grace = 2  # its drain_within

    async def happen(self):
        await self.scene.entry.drain()


class CallerLeaves(Event):
    ends_connection = True

    def configure(self):
        self.scene.caller_leaves = True


class LinkHeals(Event):
    """A direct connection replaces a tunnel, 10 s after that has opened."""

    bystanders = 2
    ends_connection = is_between_nodes = True

    async def open_tunnel(self):
        scene = self.scene
        source, target = scene.rng.sample([scene.entry, scene.owner], 2)
        with scene.cluster.break_link(source, target):
            await scene.greet(source.node, target)

    async def prepare(self):
        await self.open_tunnel()
        await trio.sleep(max(0, 10 - self.scene.lead - 3 * self.scene.delay))


class RelayLeaves(LinkHeals):
    grace = 1  # with the default drain_within

    async def prepare(self):
        await self.open_tunnel()
        self.relay = next(one for one in self.scene.bystanders if one.node.statistics().calls.relaying)

    async def happen(self):
        await self.relay.drain()


ALONE = (
    *(CrossedDials, DialLimit, IdleTimer, NewSecret, NewAuthority, CallerLeaves, LinkHeals, RelayLeaves),
    *(NewCertificate, NewAccessFile, NewSettings, AnotherService, Join, Leave, EntryLeaves),
)
TOGETHER = (
    (NewSecret, Leave),
    (NewSecret, CallerLeaves),
    (NewSecret, IdleTimer),
    (CrossedDials, CallerLeaves),
    (SlowLink, NewSecret),
    (SlowLink, CallerLeaves),
    (SlowLink, CrossedDials),
)
EVENTS = {"+".join(one.__name__ for one in events): events for events in (*zip(ALONE), *TOGETHER)}
