"""The pages "Ship it" and "Rolling deploys", on three network namespaces with PostgreSQL and nginx."""

import getpass
import json
import re
import shutil
import signal

import pytest
import trio
import trustme

from tests.integration.test_howto_commands import machines, typed  # noqa: F401 - fixtures
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import DOCS, WAY, apply, blocks_of, project_before, with_its_tests
from tests.support.web.nginx import AROUND, NGINX

SHIP, DEPLOY = WAY[-2:]
BACKUPS = (DOCS / "howto/back-up-restore-and-copy.md").read_text().replace("shop", "poll")
BLOCKS = blocks_of(SHIP.read_text() + with_its_tests(DEPLOY) + BACKUPS)
NAMES = "one", "two", "three"


def blocks(kind):
    return [block for its_kind, block in BLOCKS if its_kind == kind]


def command(beginning):
    """Return the first command of the pages that begins so."""
    return re.search(rf"(?m)^\$ ({re.escape(beginning)}.*?)( +#.*)?$", "".join(blocks("console")))[1]


async def settings_of(machine):
    """Return the variables of swimring that the shell exports after the page's line."""
    return dict(re.findall(r"(?m)^(SWIMRING_\w+)=(.*)", await machine.type(f"{command('chmod')} && env")))


async def type_with_settings(machine, beginning):
    return await machine.type(command(beginning), **await settings_of(machine))


async def keep_running(process, task_status):
    async with process as running:
        task_status.started(running)
        try:
            await trio.sleep_forever()
        finally:
            print(running.said)  # noqa: T201 - pytest shows it after a failure


class Production:
    def __init__(self, machines, postgres, nursery):  # noqa: F811 - the fixture
        self.machines = machines
        self.first = machines[0]
        self.nodes = {}
        self.drinks = 0
        self._postgres = postgres
        self._nursery = nursery

    def administer(self, statements):
        for statement in statements.splitlines():
            self._postgres.execute(statement)

    async def install(self, project):
        secret = await self.first.type(command("python -c"))
        settings = blocks("ini")[0].replace("=SECRET\n", f"={secret}")
        settings = re.sub("postgresql://.*", repr(self._postgres.url("poll", user="poll:PASSWORD")), settings)
        for number, machine in enumerate(self.machines):
            shutil.copytree(project, machine.folder, dirs_exist_ok=True)
            own = settings.replace("=one", f"={NAMES[number]}").replace("=10.0.0.1", f"=10.0.0.{number + 1}", 2)
            (machine.folder / "ring.env").write_text(own)
        await type_with_settings(self.first, "swimring config check")

    async def start(self, *some):
        for machine in some:
            node = machine.go_on(command("swimring run"), **await settings_of(machine))
            self.nodes[machine] = await self._nursery.start(keep_running, node)
        for machine in some:
            await self.nodes[machine].wait_said("answers HTTP")
        members = ""
        while len(re.findall(r" alive .* all\b", members)) < 3:
            await trio.sleep(2)  # as the reader does: a node takes its keys in steps of a second
            members = await type_with_settings(some[0], "swimring members")

    async def start_nginx(self):
        folder = self.first.folder
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "authority.pem")
        certificate = authority.issue_cert("poll.example.com")
        for name in ("poll.pem", "poll.key"):
            certificate.private_key_and_cert_chain_pem.write_to_path(folder / name)
        (folder / "shop.conf").write_text(blocks("nginx")[0].replace("/etc/nginx", str(folder)))
        (folder / "nginx.conf").write_text(AROUND.format(user=getpass.getuser()))
        nginx = await self._nursery.start(
            keep_running, self.first.go_on(f"{NGINX} -p {folder} -c nginx.conf -e stderr")
        )
        await nginx.wait_said("using the")

    async def curl(self, line):
        options = "-sS --fail-with-body --noproxy '*' --cacert authority.pem --resolve poll.example.com:443:10.0.0.1"
        return json.loads(await self.first.type(f"{line} {options}"))

    async def call(self, options="", path=""):
        return await self.curl(f"curl -b session=demo {options} https://poll.example.com/api/tabs/table-1{path}")

    async def add_drinks(self, until):
        while not until.is_set():
            self.drinks += 1
            assert await self.call("""--json '{"drink": "tea"}'""", "/drinks") == self.drinks
            with trio.move_on_after(0.1):
                await until.wait()

    async def deploy(self, diff):
        for machine in self.machines:
            apply(machine.folder, diff)
        assert "problems: 0" in await type_with_settings(self.first, "swimring state check")
        rolled = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.add_drinks, rolled)
            for machine in self.machines:
                await type_with_settings(machine, "swimring drain")
                assert await self.nodes[machine].wait_ended() == 0
                await self.start(machine)
            rolled.set()


@pytest.mark.skipif(NGINX is None, reason="nginx is not installed")
async def test_the_project_is_shipped_changed_without_a_failed_call_and_restored(machines, postgres, tmp_path):  # noqa: F811
    create_database, _own_schema, replace_database, *_ = blocks("sql")
    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            site = Production(machines, postgres, nursery)
            site.administer(create_database)
            await site.install(await project_before(SHIP, tmp_path))
            await site.start(*machines)
            assert "bad" not in await type_with_settings(machines[1], "swimring doctor")
            await site.start_nginx()
            assert await site.curl(command("curl")) == 1
            assert await site.call("-X PUT") == {"guest": "ada", "drinks": []}
            await type_with_settings(site.first, "PGTARGETSESSIONATTRS=read-write pg_dump")

            for diff in blocks("diff"):
                await site.deploy(diff)
            assert await site.call() == {"name": "ada", "drinks": ["tea"] * site.drinks}

            for node in site.nodes.values():
                node.signal(signal.SIGTERM)
            assert [await node.wait_ended() for node in site.nodes.values()] == [0, 0, 0]
            site.administer(replace_database)
            await type_with_settings(site.first, "psql")
            await site.start(*machines)
            assert await site.call() == {"name": "ada", "drinks": []}
            nursery.cancel_scope.cancel()
