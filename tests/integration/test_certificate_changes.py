"""The procedures of the page on security, one after the other, on real processes under load."""

import signal
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
import trio

from swimring import CallError, TlsSettings, Unreachable, issue_certificate
from swimring._internal.error_codes import is_lasting_refusal
from swimring.client import connect
from tests.support.access.access_teams import SECRET
from tests.support.access.tally import bump, tally_of
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started, swimring

NODES = ("n1", "n2", "n3")
IDENTITIES = {"n1": "tally", "n2": "tally", "n3": "tally", "web": "web", "ops": "ops"}
"""The identity of each process. Each has an id of its own, so that one node can be revoked."""


class Deployment:
    """The files of all processes, and the nodes that read them."""

    def __init__(self, folder):
        self.folder = folder
        self.nodes = {}
        self.tls = {
            name: TlsSettings(
                cert=folder / f"{name}.pem",
                key=folder / f"{name}.key",
                ca=folder / "ca.pem",
                access=folder / "access.toml",
            )
            for name in IDENTITIES
        }

    def put(self, name, content):
        (new := self.folder / "new").touch(mode=0o600)
        new.write_bytes(content)
        new.replace(self.folder / name)

    def list_ids(self, *versions, without=""):
        lines = ['operators = ["ops"]', 'services.tally = { run_by = "tally", allow.web = ["*"] }']
        for identity in ("tally", "web", "ops"):
            names = [name for name, its in IDENTITIES.items() if its == identity and name != without]
            lines.append(f"identities.{identity} = {[f'spiffe://{one}/{name}' for one in versions for name in names]}")
        self.put("access.toml", "\n".join(lines).encode())

    def issue(self, name, version, authority):
        self.put("id.toml", f'identities.{name} = "spiffe://{version}/{name}"'.encode())
        return issue_certificate(name, access=self.folder / "id.toml", folder=self.folder / authority)

    def renew(self, version, authority):
        for name in IDENTITIES:
            issued = self.issue(name, version, authority)
            self.put(f"{name}.key", issued.key.read_bytes())
            self.put(f"{name}.pem", issued.cert.read_bytes())

    def trust(self, *authorities, file="ca.pem"):
        self.put(file, b"".join((self.folder / one / "ca.pem").read_bytes() for one in authorities))

    def options(self, name):
        return [f"--tls-{part}={getattr(self.tls[name], part)}" for part in ("cert", "key", "ca", "access")]

    async def reload(self, names=NODES):
        """Send SIGHUP. A handshake then makes sure that each node has read its files."""
        for name in names:
            self.nodes[name].signal(signal.SIGHUP)
            async with await self.connect(name):
                pass

    async def connect(self, name):
        return connect(await self.nodes[name].wait_address(), tls=self.tls["ops"])


class Load:
    """Calls that are never repeated, so that each lost connection shows. Each second one opens a new key."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.acknowledged = Counter()
        self.errors = []
        self.ended = [0] * 8
        self.is_stopped = False
        self._changed = trio.lowlevel.ParkingLot()

    async def run(self, worker):
        while not self.is_stopped:
            key = f"w{worker}.{self.ended[worker] % 2 and self.ended[worker]}"
            try:
                await self.mesh.call(bump, key)
                self.acknowledged[key] += 1
            except CallError as error:
                self.errors.append(error)
            self.ended[worker] += 1
            self._changed.unpark_all()

    async def wait_until(self, condition):
        with trio.fail_after(HANGS):
            while not condition():
                await self._changed.park()

    async def go_on(self):
        """Wait until each worker has ended further calls, so that none hangs."""
        before = list(self.ended)
        await self.wait_until(lambda: all(now >= then + 8 for now, then in zip(self.ended, before, strict=True)))


async def test_renewal_new_id_and_new_authority_fail_no_call_and_a_revoked_node_hangs_none(tmp_path):
    files = Deployment(tmp_path)
    files.list_ids("v1")
    files.renew("v1", "old")
    files.trust("old")
    async with AsyncExitStack() as stack:
        seed = "127.0.0.1:1"
        for name in reversed(NODES):
            arguments = ["--name", name, "--listen", "127.0.0.1:0", "--join", seed, "--admin", "off"]
            environ = {**environment(), "SWIMRING_SECRET": SECRET}
            files.nodes[name] = await stack.enter_async_context(
                started("run", "tests.support.access.tally:app", *arguments, *files.options(name), environ=environ)
            )
            seed = await files.nodes[name].wait_address()
        mesh = await stack.enter_async_context(connect(seed, tls=files.tls["web"]))
        load = Load(mesh)
        async with trio.open_nursery() as nursery:
            for worker in range(len(load.ended)):
                nursery.start_soon(load.run, worker)
            await load.go_on()
            first_connections = set(mesh._pool._all)

            files.renew("v1", "old")
            await files.reload()
            await load.go_on()
            assert all(one.usable for one in first_connections)

            files.list_ids("v2", "v1")
            await files.reload()
            files.renew("v2", "old")
            await files.reload()
            await load.wait_until(lambda: not any(one.usable for one in first_connections))
            await load.go_on()
            files.list_ids("v2")
            await files.reload()
            await load.go_on()

            files.issue("ops", "v2", "next")
            files.trust("old", "next")
            files.trust("old", "next", file="both.pem")
            await files.reload()
            stale = replace(files.issue("ops", "v2", "old"), ca=tmp_path / "both.pem", access=None)
            async with connect(seed, tls=stale) as former_operator:
                files.renew("v2", "next")
                await files.reload()
                await former_operator.call(tally_of, "k")
                files.trust("next")
                await files.reload()
                await load.go_on()
                with (
                    trio.fail_after(HANGS),
                    pytest.raises(Unreachable, match="does not accept our certificate") as refused,
                ):
                    await former_operator.call(tally_of, "k")
                assert is_lasting_refusal(refused.value)
            assert load.errors == []

            files.list_ids("v2", without="n3")
            await files.reload(NODES[:2])
            await load.go_on()
            assert any("swimring evict n3" in str(error) for error in load.errors)
            load.is_stopped = True

        status, _, err = await swimring("evict", "n3", "--join", seed, *files.options("ops"))
        assert status == 0, err
        await files.nodes["n3"].wait_ended()
        await mesh.wait_gone("n3")
        for name in NODES[:2]:
            async with await files.connect(name) as view:
                await view.wait_gone("n3")
        in_doubt = Counter(error.key for error in load.errors if error.maybe_executed)
        keys = {*load.acknowledged, *(error.key for error in load.errors)}
        for key, outcome in (await mesh.call_many(bump, keys)).items():
            assert outcome.error is None
            assert 1 <= outcome.value - load.acknowledged[key] <= 1 + in_doubt[key], key
